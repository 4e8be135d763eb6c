"""How metrics are named and compared."""
