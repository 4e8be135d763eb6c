"""Fluffle's own strategies. Each module begins with its paper and equation."""
