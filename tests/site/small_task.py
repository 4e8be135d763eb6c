"""The source of a small task for a site."""

TASK = """
import numpy as np

from fluffle import ArrayTask


class Means(ArrayTask):
    def weights(self):
        return {"mean": np.zeros(3, np.float32)}

    def train(self, weights, client, rng, state):
        rows = np.load(self.data_dir / "rows.npy")
        return {"mean": rows.mean(axis=0).astype(np.float32)}, len(rows), {"loss": 0.5}, None

    def evaluate(self, weights):
        return {"loss": 0.0}
"""
