"""Reads an experiment from files, variables and options, and describes its keys."""
