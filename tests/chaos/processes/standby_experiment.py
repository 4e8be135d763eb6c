"""The experiment for an aggregator and its standby."""

EXPERIMENT = """
[experiment]
name = "standby"
versions = 1000000
[task]
name = "clouds.py:Clouds"
clients = 4
[participation]
pause_s = [0.2, 0.4]
[evaluation]
every_updates = 0
"""
