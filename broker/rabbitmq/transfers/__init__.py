"""Sends and receives models, updates and clients' states, whole or in parts."""
