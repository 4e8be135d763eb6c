"""Rounds with the manual's settings for FedVARP and MIFA follow the formulas of the papers."""

from pathlib import Path

import numpy as np
import pytest

import fluffle as fl

CLIENTS = 6
ROUNDS = 8


class Pulls(fl.ArrayTask):
    """Each client pulls the model a fifth of the way to its own number."""

    def weights(self):
        return {"x": np.zeros(1)}

    def client_indices(self, client):
        return np.arange(1 + int(client))

    def train(self, weights, client, rng, state):
        return {"x": weights["x"] + (int(client) - weights["x"]) / 5}, 1 + int(client), {}, {}

    def evaluate(self, weights):
        return {"loss": 1.0}


@pytest.mark.parametrize(("paper", "strategy"), [("FedVARP", "ca2fl"), ("MIFA", "mifa")])
def test_rounds_follow_the_paper(tmp_path: Path, paper: str, strategy: str) -> None:
    run = fl.run(
        task=Pulls, clients=CLIENTS, sampling_rate=1 / 3, mode="cohort", versions=ROUNDS,
        strategy=strategy, clock="virtual", out=tmp_path, progress=False,
    )  # fmt: skip
    x = 0.0
    stored = np.zeros(CLIENTS)
    for _, updates in run.updates.groupby("version"):
        cohort = updates["client"].astype(int).to_numpy()
        assert len(cohort) == 2
        deltas = (cohort - x) / 5
        corrected = stored.mean() + (deltas - stored[cohort]).mean()
        stored[cohort] = deltas
        x += corrected if paper == "FedVARP" else stored.mean()
    assert run.model["x"] == pytest.approx(x, abs=1e-12)
