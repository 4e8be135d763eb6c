"""Strategies: how updates become the next version."""
