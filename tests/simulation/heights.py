"""A task whose clients move towards the means of their own numbers."""

import numpy as np

import fluffle as fl


class Heights(fl.ArrayTask):
    """Each client goes almost all the way to the mean of its own numbers."""

    def weights(self):
        return {"mean": np.zeros(4)}

    def client_indices(self, client):
        return np.arange(20)

    def train(self, weights, client, rng, state):
        own = 0.5 + np.random.default_rng(int(client)).normal(0, 0.01, 4)
        return {"mean": weights["mean"] + 0.9 * (own - weights["mean"])}, 20, {"loss": 0.0}, {}

    def evaluate(self, weights):
        """The accuracy is the share of the first model's squared error that is gone."""
        loss = float(np.mean((weights["mean"] - 0.5) ** 2))
        return {"loss": loss, "accuracy": max(0.0, 1 - loss / 0.25)}


def simulate(folder, **settings):
    return fl.run(task=Heights, clock="virtual", out=folder, progress=False, **settings)
