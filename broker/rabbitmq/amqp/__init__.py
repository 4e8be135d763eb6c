"""Connections, channels, publishers and consumers that recover from a broker's failures."""
