"""The task and the experiment for a fleet of workers."""

#: A training takes some time, so that it is the worker that turns wait for.
TASK = """
import time

import numpy as np

from fluffle import ArrayTask


class Means(ArrayTask):
    def weights(self):
        return {"mean": np.zeros(3, np.float32)}

    def train(self, weights, client, rng, state):
        time.sleep(0.05)
        return {"mean": np.ones(3, np.float32)}, 10, {"loss": 0.5}, None

    def evaluate(self, weights):
        return {"loss": 0.0}
"""
EXPERIMENT = """
[experiment]
name = "{name}"
versions = {versions}
[task]
name = "means.py:Means"
clients = 30
[participation]
concurrency = {concurrency}
[aggregation]
strategy = "fedbuff"
quorum = 2
[evaluation]
every_updates = 0
"""
