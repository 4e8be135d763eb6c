"""Builds, saves, loads and applies a task's model."""
