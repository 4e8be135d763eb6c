"""A task without a framework, so that a dozen containers start in seconds."""

import numpy as np

import fluffle as fl


class Heights(fl.ArrayTask):
    def weights(self):
        return {"mean": np.zeros(100_000, np.float32)}

    def train(self, weights, client, rng, state):
        weights["mean"] += (rng.normal(170, 5) - weights["mean"]) / 2
        return weights, 20, {}, {}

    def evaluate(self, weights):
        return {"loss": float(abs(weights["mean"][0] - 170))}
