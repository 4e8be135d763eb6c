"""Asks the sites for statistics of their data, and combines the answers."""
