"""Turns with a submodel, between a user's strategy and a task in NumPy."""

import base64
import json
import zlib
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import fluffle as fl
from fluffle.schemas import Experiment
from fluffle.schemas.submodel import (
    decode_submodel,
    encode_submodel,
    extract_submodel,
    is_valid_submodel,
)
from tests.simulation.stopping import Crash, experiment, record, start

CODE = '''
import numpy as np
import fluffle as fl


class Adds(fl.ArrayTask):
    """Adds 1 to all that it gets, and sends back what that was."""

    def weights(self):
        return {"w": np.arange(4000, dtype="f4").reshape(4, 1000), "b": np.zeros(3, "f4")}

    def client_indices(self, client):
        return np.arange(10)

    def train(self, weights, client, rng, state):
        got = {"got/values": np.array(sum(w.size for w in weights.values()))}
        return {name: w + 1 for name, w in weights.items()}, 10, {"loss": 1.0}, None, got

    def evaluate(self, weights):
        return {"loss": 1.0}


class Whole(Adds):
    def train(self, weights, client, rng, state):
        return self.weights(), 10, {"loss": 1.0}, None


class Rows(fl.Strategy):
    """Client 0 has two rows that move, client 1 has b, and the others have nothing."""

    sends = "delta"

    def init(self, weights):
        return fl.with_model(weights) | {"server/version": np.array(0)}

    def for_client(self, state, client):
        rows = (3 + state["server/version"] + np.arange(2)) % 4
        submodels = {"0": {"trainable/w": rows}, "1": {"trainable/b": ()}}
        return fl.Order(submodel=submodels.get(client, {}))

    def accept(self, state, update, staleness):
        assert update.tensors["got/values"] == {"0": 2000, "1": 3}.get(update.client, 0)
        for name, index in update.submodel.items():
            total = state.setdefault(f"buffer/{name}", np.zeros_like(state[f"model/{name}"]))
            total[index] += update.tensors[name]
        return state

    def step(self, state):
        for name in ("trainable/w", "trainable/b"):
            state[f"model/{name}"] = state[f"model/{name}"] + state.pop(f"buffer/{name}", 0)
        return state | {"server/version": state["server/version"] + 1}


class Weights(Rows):
    sends = "weights"


class Mixed(Rows):
    def for_client(self, state, client):
        return super().for_client(state, str(int(client) % 3))

    def accept(self, state, update, staleness):
        same = update.model_copy(update={"client": str(int(update.client) % 3)})
        return super().accept(state, same, staleness)
'''
MODEL = {"trainable/w": np.arange(24.0).reshape(4, 6), "trainable/s": np.array(2.0)}


@pytest.fixture(autouse=True)
def _code(tmp_path: Path) -> None:
    (tmp_path / "mine.py").write_text(CODE)


def run(folder: Path, clock: str = "virtual", **overrides: Any) -> fl.Run:
    tables = {
        "experiment": {"versions": 2},
        "task": {"name": "mine.py:Adds", "clients": 3},
        "participation": {"mode": "cohort", "sampling_rate": 1.0},
        "aggregation": {"strategy": "mine.py:Rows", "keep_updates": True},
    }
    return fl.run(tables, out=folder / "run", code=folder, clock=clock, progress=False, **overrides)


@pytest.mark.parametrize("clock", ["virtual", "real"])
def test_a_client_gets_and_sends_only_its_submodel(clock: str, tmp_path: Path) -> None:
    done = run(tmp_path, clock)
    weights = done.weights()
    # The rows were 3 and 0, and then 0 and 1.
    change = weights["trainable/w"] - np.arange(4000).reshape(4, 1000)
    np.testing.assert_array_equal(change, np.repeat([[2], [1], [0], [1]], 1000, axis=1))
    np.testing.assert_array_equal(weights["trainable/b"], [2, 2, 2])
    sent = done.updates.groupby("client").bytes_up.max()
    assert 8000 < sent["0"] < 9000
    assert max(sent["1"], sent["2"]) < 1000
    assert done.verify(replay=True)


def test_only_the_submodel_takes_time(tmp_path: Path) -> None:
    rates = {"devices.download_bytes_per_s": 1000.0, "devices.upload_bytes_per_s": 100.0}
    updates = run(tmp_path, strategy="mine.py:Weights", **rates).updates.groupby("client")
    assert updates.bytes_down.max().to_dict() == {"0": 8000, "1": 12, "2": 0}
    extras_s = 8 / 100
    waited = updates.slot_s.max() - updates.train_s.max() - extras_s
    assert waited.to_dict() == pytest.approx({"0": 88.0, "1": 0.132, "2": 0.0})


@pytest.mark.slow
def test_a_run_that_stops_among_stale_and_lost_turns_ends_the_same(tmp_path: Path) -> None:
    given = experiment(
        task={"name": "mine.py:Adds", "clients": 6},
        training=None,
        participation={"assignment_deadline_s": 200.0},
        aggregation={"strategy": "mine.py:Mixed", "keep_updates": True},
        devices={"upload_bytes_per_s": 1000.0},
    )
    assert start(given, tmp_path / "whole").run() == "finished"
    stops = 0
    while start(given, tmp_path / "parts", events=15).run() == "stopped":
        stops += 1
        with suppress(Crash):
            start(given, tmp_path / "parts", events=5, crashes=True).run()
    assert stops >= 3
    assert record(tmp_path / "parts") == record(tmp_path / "whole")
    continued = fl.load(tmp_path / "parts")
    assert continued.updates.staleness.max() > 0
    assert continued.verify(replay=True)


@pytest.mark.parametrize(
    ("overrides", "said"),
    [
        ({"update": [{"kind": "cast", "dtype": "float16"}]}, r"does not work with \[\[update\]\]"),
        ({"lora_ranks": [1]}, "does not work with participation.lora_ranks"),
        ({"task.name": "mine.py:Whole"}, "returned 'b', but the turn's submodel"),
        ({"strategy": "fedavg", "lora_ranks": [1]}, "needs a PyTorch model with peft's LoRA"),
    ],
)
def test_what_cannot_work_is_refused(overrides: dict[str, Any], said: str, tmp_path: Path) -> None:
    with pytest.raises(fl.UserError, match=said):
        run(tmp_path, **overrides)


@pytest.mark.parametrize(
    ("tables", "said"),
    [
        ({"participation": {"lora_ranks": [1], "residents": ["a"]}}, "sites have no turns"),
        ({"privacy": {"clip_norm": 1.0, "noise_multiplier": 1.0}}, r"with \[privacy\]"),
        ({"secure_aggregation": {}}, r"with \[secure_aggregation\]"),
        ({"aggregation": {"strategy": "median"}}, "with median"),
        ({"aggregation": {"strategy": "scaffold"}}, "with scaffold"),
        ({"participation": {"lora_ranks": [1] * 11}}, "has 11 ranks, but task.clients is 10"),
    ],
)
def test_ranks_are_refused_before_the_run(tables: dict[str, Any], said: str) -> None:
    usual = {"task": {"name": "digits-lr", "clients": 10}, "participation": {"lora_ranks": [1, 2]}}
    with pytest.raises(ValueError, match=said):
        Experiment.model_validate(usual | tables)


@pytest.mark.parametrize(
    ("index", "rows", "columns"),
    [
        ((), range(4), range(6)),
        (slice(2), [0, 1], range(6)),
        (([3, 0], np.array([4, 5, 0], "u1")), [3, 0], [4, 5, 0]),
        ((range(1, 3), slice(None, None, -2)), [1, 2], [5, 3, 1]),
        (([], slice(9)), [], range(6)),
    ],
)
def test_each_axis_chooses_its_positions(index: Any, rows: Any, columns: Any) -> None:
    text = encode_submodel({"trainable/s": (), "trainable/w": index}, MODEL, "")
    assert is_valid_submodel(text, MODEL)
    arrays = extract_submodel(MODEL, decode_submodel(text))
    np.testing.assert_array_equal(arrays["trainable/w"], MODEL["trainable/w"][rows][:, columns])
    assert isinstance(arrays["trainable/s"], np.ndarray)


@pytest.mark.parametrize(
    ("given", "said"),
    [
        (["trainable/w"], "of type list, not a dict"),
        ({"w": ()}, "names are like trainable/w"),
        ({"trainable/w": ([0], [0], [0])}, r"has 3 axes, but its shape is \(4, 6\)"),
        ({"trainable/w": [4]}, "outside 0 to 3"),
        ({"trainable/w": [-1]}, "outside 0 to 3"),
        ({"trainable/w": [1, 1]}, "a position twice"),
        ({"trainable/w": [True, False]}, "neither a slice nor a list of whole numbers"),
        ({"trainable/w": slice(0.5)}, "neither a slice nor a list of whole numbers"),
        ({"trainable/w": 1}, "neither a slice nor a list of whole numbers"),
    ],
)
def test_a_wrong_submodel_is_named(given: Any, said: str) -> None:
    with pytest.raises(fl.UserError, match=said):
        encode_submodel(given, MODEL, "")


def test_too_many_scattered_positions_are_refused() -> None:
    positions = np.random.default_rng(0).permutation(20_000)
    with pytest.raises(fl.UserError, match="too scattered"):
        encode_submodel({"trainable/w": positions}, {"trainable/w": np.zeros(20_000)}, "")


@pytest.mark.parametrize("rows", [[[0, 5]], [[0, 2], [1, 3]], [[2, 1]], [[-1, 1]], "all"])
def test_a_received_submodel_must_be_within_the_model(rows: Any) -> None:
    data = json.dumps({"trainable/w": [rows, [[0, 6]]]}).encode()
    assert not is_valid_submodel(base64.b64encode(zlib.compress(data)).decode(), MODEL)
    assert not is_valid_submodel("no submodel", MODEL)
