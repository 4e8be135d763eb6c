"""Readers of users' files: arrays, images and tables become ``ClientData``."""
