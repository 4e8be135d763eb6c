"""The packages at the top of the repository."""

PACKAGES = ("aggregator", "broker", "schemas", "worker")
