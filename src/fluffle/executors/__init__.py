"""Executors that call functions in other processes, on this machine or on a cluster."""
