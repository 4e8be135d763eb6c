"""A simulation with a user's method stops and continues, among lost turns and a bad client."""

from contextlib import suppress
from pathlib import Path

import pytest

import fluffle as fl
from tests.methods.page import save_files
from tests.simulation.stopping import Crash, experiment, record, start

pytestmark = pytest.mark.slow

CODE = """
import numpy as np
import fluffle as fl
from fedcompass import FedCompass


class Walk(fl.ArrayTask):
    def weights(self):
        return {"w": np.zeros(4, np.float32)}

    def client_indices(self, client):
        return np.arange(10)

    def train(self, weights, client, rng, state, steps, extras):
        if client == "3":
            raise ValueError("no data")
        weights["w"] += rng.normal(steps + extras.get("own/push", 0), 1, 4).astype(np.float32)
        return weights, 10, {"loss": 1.0}, None, {"own/local": weights["w"]}

    def evaluate(self, weights):
        return {"loss": float(weights["w"].sum())}


class OwnWeights(fl.Strategy):
    # Each client continues from its last local weights.
    sends = "delta"

    def init(self, weights):
        return fl.with_model(weights)

    def for_client(self, state, client):
        own = state.get(f"server/of/{client}", state["model/trainable/w"])
        return fl.Order({"own/push": int(client)}, {"trainable/w": own}, steps=3)

    def accept(self, state, update, staleness):
        state[f"server/of/{update.client}"] = update.tensors["own/local"].copy()
        return fl.add_to_buffer(state, 1 / (1 + staleness), update.tensors)

    def step(self, state):
        return fl.next_version(state, lambda key, w, total: w + total)

    def evaluated_model(self, state):
        return {"trainable/w": state["model/trainable/w"] / 2}


class Compass(FedCompass):
    def accept(self, state, update, staleness, now):
        only = {"trainable/w": update.tensors["trainable/w"]}
        return super().accept(state, update.model_copy(update={"tensors": only}), staleness, now)
"""
METHODS = {
    "OwnWeights": {},
    "Compass": {"quorum": None, "parameters": {"clients": 6, "q_min": 2, "q_max": 10}},
}


@pytest.mark.nightly
@pytest.mark.parametrize("name", METHODS)
def test_it_ends_like_a_run_that_never_stopped(name: str, tmp_path: Path) -> None:
    save_files(tmp_path)
    (tmp_path / "mine.py").write_text(CODE)
    given = experiment(
        task={"name": "mine.py:Walk", "clients": 6},
        training=None,
        participation={"assignment_deadline_s": 100.0},
        aggregation={"strategy": f"mine.py:{name}", "keep_updates": True, **METHODS[name]},
        devices={"delay_per": "step"},
    )
    assert start(given, tmp_path / "whole").run() == "finished"
    stops = 0
    while start(given, tmp_path / "parts", events=7).run() == "stopped":
        stops += 1
        if stops % 4 == 0:
            with suppress(Crash):
                start(given, tmp_path / "parts", events=25, crashes=True).run()
    assert stops >= 4
    assert record(tmp_path / "parts") == record(tmp_path / "whole")
    assert fl.load(tmp_path / "parts").verify(replay=True)
