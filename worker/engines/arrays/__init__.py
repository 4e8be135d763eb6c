"""The engine of an ``ArrayTask``, whose own code trains and evaluates."""
