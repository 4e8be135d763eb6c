"""Strategies that wrap another one, for tables such as ``[privacy]``."""
