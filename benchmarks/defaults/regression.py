"""A linear regression whose clients almost reach their own optimum in one training.

This is the hardest case for asynchronous training: all deltas lead to the same point.
"""

import time

import numpy as np

from fluffle import ArrayTask

FEATURES, EXAMPLES = 20, 200
TRUTH = np.random.default_rng(0).normal(size=FEATURES + 1)
TRUTH[-1] = 10  # the mean of the targets is far from the first model's


def examples(seed, count, shift):
    rng = np.random.default_rng(seed)
    x = rng.normal(size=(count, FEATURES)) + shift * rng.normal(size=FEATURES)
    x = np.column_stack([x, np.ones(count)])
    return x, x @ TRUTH + rng.normal(size=count)


class Regression(ArrayTask):
    """Each client's inputs have another mean. Site k needs 0.1 k seconds for a training."""

    def weights(self):
        return {"w": np.zeros(FEATURES + 1)}

    def client_indices(self, client):
        return np.arange(EXAMPLES)

    def train(self, weights, client, rng, state):
        number = int(client.removeprefix("site-"))
        if client.startswith("site-"):
            time.sleep(0.1 * number)
        x, y = examples([1, number], EXAMPLES, shift=0.3)
        w = weights["w"]
        for _ in range(30):
            w = w - 0.1 * x.T @ (x @ w - y) / EXAMPLES
        return {"w": w}, EXAMPLES, {"loss": float(np.mean((x @ w - y) ** 2))}, {}

    def evaluate(self, weights):
        x, y = examples(2, 2000, shift=0.0)
        loss = float(np.mean((x @ weights["w"] - y) ** 2))
        return {"loss": loss, "r2": 1 - loss / float(y.var())}
