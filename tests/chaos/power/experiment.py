"""The experiment whose aggregator loses power."""

EXPERIMENT = """
[experiment]
name = "power"
versions = 8
[task]
name = "synthetic-lr"
clients = 6
[aggregation]
quorum = 3
keep_updates = true
hold_s = 0.2
[evaluation]
every_updates = 0
"""
