"""Metrics over all examples of an evaluation, for every engine."""
