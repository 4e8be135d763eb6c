"""The experiment for sites that join with an invitation."""

EXPERIMENT = """
[experiment]
name = "invited"
versions = 4
[task]
name = "means.py:Means"
clients = 0
[participation]
residents = ["lab-1"]
[training]
keep_state = true
[aggregation]
quorum = 1
[evaluation]
every_updates = 0
[[update]]
kind = "clip"
norm = 1.0
"""
