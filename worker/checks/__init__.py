"""Checks a task before a run: refuses what cannot train, and warns about likely mistakes."""
