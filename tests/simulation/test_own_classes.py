"""The default strategy keeps what a slow client has taught the model."""

import numpy as np
import pytest

import fluffle as fl

CLASSES, FEATURES = 10, 20


class OwnClasses(fl.ArrayTask):
    """A softmax regression. Only the last of three clients has the last three classes."""

    def __init__(self, *arguments, **named):
        super().__init__(*arguments, **named)
        rng = np.random.default_rng(self.seed)
        self.y = np.arange(600) % CLASSES
        self.x = rng.normal(1, 0.8, (CLASSES, FEATURES))[self.y] + rng.normal(size=(600, FEATURES))
        self.owners = np.where(self.y >= 7, 2, rng.integers(2, size=600))

    def weights(self):
        return {"w": np.zeros((FEATURES, CLASSES))}

    def client_indices(self, client):
        return np.flatnonzero(self.owners == int(client))

    def chances(self, w, rows):
        powers = np.exp(self.x[rows] @ w)
        return powers / powers.sum(1, keepdims=True)

    def train(self, weights, client, rng, state):
        rows, w = self.client_indices(client), weights["w"]
        for _ in range(50):
            errors = self.chances(w, rows) - np.eye(CLASSES)[self.y[rows]]
            w = w - 0.1 * self.x[rows].T @ errors / len(rows)
        return {"w": w}, len(rows), {}, {}

    def evaluate(self, weights):
        rows = np.arange(len(self.y))
        return {"loss": float(-np.log(self.chances(weights["w"], rows)[rows, self.y]).mean())}


@pytest.mark.parametrize("seed", [1, 2, 3])
def test_the_loss_does_not_climb_back_between_its_answers(tmp_path, seed):
    run = fl.run(
        task=OwnClasses,
        clients=3,
        versions=24,
        seed=seed,
        clock="virtual",
        every_updates=1,
        devices={"client_delays_s": [[1, 0], [1, 0], [10, 0]]},
        out=tmp_path / "run",
        progress=False,
    )
    loss = run.history["loss"].dropna()
    assert (loss / loss.cummin()).loc[12:].max() < 1.05
