"""Engines train clients. This package also chooses and sets up the engine of a process."""
