"""The default strategy, and its cache of each client's last delta."""
