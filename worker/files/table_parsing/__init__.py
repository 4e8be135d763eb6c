"""Turns the cells of sheets into examples."""
