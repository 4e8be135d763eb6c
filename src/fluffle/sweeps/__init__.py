"""Sweeps: many runs that differ in their settings and seeds."""
