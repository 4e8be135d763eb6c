import numpy as np

import fluffle as fl


class Heights(fl.ArrayTask):
    """Every client knows some heights; together they learn the mean."""

    def weights(self) -> fl.Tensors:
        return {"mean": np.zeros(1)}

    def client_indices(self, client):
        return np.arange(20)

    def train(self, weights, client, rng, state):
        heights = rng.normal(170, 5, size=20)
        weights["mean"] += (heights.mean() - weights["mean"]) / 2
        return weights, len(heights), {"loss": float(heights.std())}, {}

    def evaluate(self, weights):
        return {"loss": float(abs(weights["mean"][0] - 170))}


run = fl.run(task=Heights, clients=4, versions=30, clock="virtual")
print(run.loss < 2)  # True
