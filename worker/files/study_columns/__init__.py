"""Reads a site's table as the columns that a study declares."""
