"""Runs under a virtual clock. The training is real, and only the time is simulated."""
