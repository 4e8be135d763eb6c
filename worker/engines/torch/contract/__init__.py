"""Checks what a task states about its outputs and its loss, by running its code."""
