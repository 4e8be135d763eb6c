"""Starts a run on this machine, and runs its services until it ends."""
