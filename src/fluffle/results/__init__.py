"""Reads a run's folder, and makes models, tables and exports from it."""
