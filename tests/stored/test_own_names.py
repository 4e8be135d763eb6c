"""Programs of release 0.2.0 whose own members have names that 0.3.0 gave a meaning."""

import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

import fluffle as fl
from tests.stored.commands import asked

CODE = """
import functools
import numpy as np
import fluffle as fl

class Plain(fl.ArrayTask):
    def weights(self):
        return {"mean": np.zeros(2)}
    def client_indices(self, client):
        return np.arange(20)
    def train(self, weights, client, rng, state):
        return {"mean": (weights["mean"] + int(client)) / 2}, 20, {}, {}
    def evaluate(self, weights):
        return {"loss": float(weights["mean"].sum())}

class Named(Plain):
    dataset = "heights"
    def evaluate(self, weights):
        assert self.dataset == "heights"
        return super().evaluate(weights)

class Cached(Plain):
    @functools.cached_property
    def dataset(self):
        return np.zeros(3)
    def evaluate(self, weights):
        assert self.dataset.sum() == 0
        return super().evaluate(weights)

class Mean(fl.Strategy):
    sends = "delta"
    def init(self, weights):
        return fl.with_model(weights)
    def accept(self, state, update, staleness):
        return fl.add_to_buffer(state, 1.0, update.tensors)
    def step(self, state):
        return fl.next_version(state, lambda name, old, total: old + fl.mean_of(state, old, total))

class Helpers(Mean):
    asks = 3
    def broadcast(self, number, like):
        return np.full_like(like, number)

class Unclear(Mean):
    def evaluated_model(self, state):
        return {"trainable/mean": np.ones(2)}
"""


@pytest.fixture(autouse=True)
def _here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "own.py").write_text(CODE)
    monkeypatch.chdir(tmp_path)


def loss(out: str, task: str = "Plain", strategy: str = "Mean", versions: int = 3) -> Any:
    keys: dict[str, Any] = {"task": f"own.py:{task}", "strategy": f"own.py:{strategy}"}
    keys |= {
        "clients": 6,
        "quorum": 3,
        "keep_updates": True,
    }
    keys["devices"] = {"delay": "exponential", "delay_s": 1.0}
    return fl.run(**keys, versions=versions, clock="virtual", progress=False, out=out).loss


@pytest.mark.slow
@pytest.mark.parametrize("own", [{"task": "Named"}, {"task": "Cached"}, {"strategy": "Helpers"}])
def test_members_that_cannot_be_ours_are_left_alone(own: dict[str, Any]) -> None:
    assert loss("own", **own) == loss("plain")


def test_a_line_names_the_members_that_are_used(caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level("INFO", "fluffle"):
        assert loss("run", strategy="Unclear") == 2
    assert "Of Unclear in own.py, Fluffle also uses: evaluated_model" in caplog.text


def test_a_run_of_an_earlier_release_keeps_its_rules() -> None:
    loss("run", strategy="Unclear", versions=2)
    with closing(sqlite3.connect("run/ledger.sqlite")) as ledger, ledger:
        ledger.execute("DELETE FROM meta WHERE key = 'defaults_of'")
    Path("run/ledger.sha256").unlink()
    Path("run/.checkpoint").rename("unused")
    assert loss("run", strategy="Unclear") == loss("plain")
    assert asked("verify", "run", "--replay")["problems"] == []
