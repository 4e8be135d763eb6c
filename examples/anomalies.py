"""Anomaly detection: an autoencoder learns normal rows, and its error finds the attacks.

fluffle run examples/anomalies.py:Traffic --set clients=4 --set versions=24 --set learning_rate=0.01

It needs the extra torch. The labels serve only the AUC: no client has or needs an attack.
"""

import numpy as np

import fluffle as fl


def rows(count, share_of_attacks, seed):
    """Normal rows lie near a plane, and attacks do not. An attack has the label 1."""
    plane = np.random.default_rng(0).normal(size=(2, 10))
    rng = np.random.default_rng(seed)
    is_attack = rng.random(count) < share_of_attacks
    noise = rng.normal(size=(count, 10)) * np.where(is_attack, 0.4, 0.2)[:, None]
    x = rng.normal(size=(count, 2)) @ plane + noise
    return x.astype("float32"), is_attack.astype("int64")


class Traffic(fl.TorchTask):
    metrics = ("auc",)

    def model(self):
        from torch import nn

        return nn.Sequential(nn.Linear(10, 2), nn.Linear(2, 10))

    def dataset(self):
        return rows(1000, share_of_attacks=0, seed=1)

    def test(self):
        return rows(400, share_of_attacks=0.2, seed=2)

    def step(self, model, batch):
        x, _ = batch
        errors = ((model(x) - x) ** 2).mean(dim=1)
        return errors.mean(), errors  # the loss, and each row's score for the AUC
