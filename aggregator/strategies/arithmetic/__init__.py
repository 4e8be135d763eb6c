"""The computations that several strategies share."""
