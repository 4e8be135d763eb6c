"""Measures what the user's classes read besides their own text, so that a run notices a change."""
