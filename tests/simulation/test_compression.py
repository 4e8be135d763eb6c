"""Compressed and noisy updates through whole runs: what travels, what is undone, what is kept."""

import json
from pathlib import Path
from typing import Any

import pytest

import fluffle as fl
from fluffle.aggregator.ledger.writer import Ledger
from fluffle.aggregator.run_context import RunContext
from fluffle.aggregator.verify import verify
from fluffle.aggregator.verify.replay import replay
from fluffle.schemas import Experiment, UserError
from fluffle.simulation.virtual_run import VirtualRun
from fluffle.worker.tasks import registry as tasks
from tests.aggregator.ledger.rollback_command import rollback
from tests.docs import example

#: 64 features, 10 classes: 650 weights, as those of digits.
TASK = """
import numpy as np
from fluffle import ArrayTask, Examples

RNG = np.random.default_rng(7)
X = RNG.normal(size=(600, 64))
Y = (X @ RNG.normal(size=(64, 10))).argmax(axis=1)


class Softmax(ArrayTask):
    def weights(self):
        return {"w": np.zeros((64, 10), "f4"), "b": np.zeros(10, "f4")}

    def dataset(self):
        return Examples(X, Y)

    def train(self, weights, client, rng, state):
        mine = rng.permutation(self.client_indices(client))[:16]
        z = X[mine] @ weights["w"] + weights["b"]
        p = np.exp(z - z.max(axis=1, keepdims=True))
        p /= p.sum(axis=1, keepdims=True)
        p[np.arange(len(mine)), Y[mine]] -= 1
        weights["w"] -= 0.1 * (X[mine].T @ p / len(mine)).astype("f4")
        weights["b"] -= 0.1 * p.mean(axis=0).astype("f4")
        return weights, len(mine), {}, {}

    def evaluate(self, weights):
        return {}
"""
BASE: dict[str, Any] = {
    "experiment": {"versions": 8, "seed": 3},
    "task": {"name": "softmax.py:Softmax", "clients": 12},
    "training": {"epochs": 1, "batch_size": 16, "optimizer": "sgd", "learning_rate": 0.1},
    "participation": {"concurrency": 6},
    "aggregation": {"quorum": 3, "keep_updates": True},
    "evaluation": {"every_updates": 0},
    "devices": {"delay": "exponential", "delay_s": 2.0, "upload_bytes_per_s": 1e3},
}
DIGITS = {"name": "digits-lr", "clients": 12}
SQUEEZED = [{"kind": "top_k", "share": 0.05}, {"kind": "quantise", "bits": 8}]


@pytest.fixture(autouse=True)
def softmax(tmp_path: Path) -> None:
    (tmp_path / "softmax.py").write_text(TASK)
    tasks.set_local_task(f"{tmp_path / 'softmax.py'}:Softmax", None)


def simulate(folder: Path, slots: int = 2, **tables: Any) -> list[tuple[str, int]]:
    """(weights' hash, bytes of its updates) of every version; all checks of ``verify`` pass."""
    run = VirtualRun(
        RunContext(Experiment.model_validate({**BASE, **tables}), folder, run_id="run"), slots=slots
    )
    assert run.run() == "finished"
    ledger = Ledger(folder)
    try:
        assert verify(ledger) == []
        assert replay(ledger).problem is None
        rows = ledger.query(
            "SELECT v.weights_sha256, SUM(u.bytes_up) FROM versions v"
            " JOIN updates u ON u.version = v.version GROUP BY v.version ORDER BY v.version"
        )
        return [(sha, size) for sha, size in rows]
    finally:
        ledger.close()


def test_fewer_bytes_travel_and_arrive_sooner(tmp_path: Path) -> None:
    # Given clients that upload a thousand bytes a second
    plain = simulate(tmp_path / "plain")
    squeezed = simulate(tmp_path / "squeezed", update=SQUEEZED)
    # Then a twentieth of 650 values at a byte each, its index and the head take less than a third
    assert sum(size for _, size in squeezed[1:]) < 0.35 * sum(size for _, size in plain[1:])
    finished = [json.loads((tmp_path / name / "events.jsonl").read_text().splitlines()[-1])["at"]
                for name in ("plain", "squeezed")]  # fmt: skip
    assert finished[1] < 0.8 * finished[0]


@pytest.mark.slow
@pytest.mark.parametrize(("bits", "share"), [(8, 0.3), ("auto", 0.33)])
def test_with_fewer_bits_less_travels_and_both_clocks_agree(tmp_path: Path, bits, share) -> None:
    tables = {key: BASE[key] for key in ("experiment", "evaluation")} | {
        "task": {"name": f"{tmp_path}/softmax.py:Softmax", "clients": 3},
        "participation": {"mode": "cohort", "sampling_rate": 1.0},
        "aggregation": {"deterministic": True, "on_deadline": "extend", "keep_updates": True},
    }

    def run(name: str, clock: str, **more: Any) -> fl.Run:
        return fl.run(tables | more, out=tmp_path / name, clock=clock, progress=False)

    exact = run("exact", "virtual")
    virtual, real = (run(clock, clock, transfer={"bits": bits}) for clock in ("virtual", "real"))
    hashes = [one.summary["weights_sha256"] for one in (exact, virtual, real)]
    assert hashes[0] != hashes[1] == hashes[2]
    assert virtual.summary["bytes_down"] < share * exact.summary["bytes_down"]
    assert virtual.verify(replay=True)


def run_in_auto_bits(folder: Path, versions: int, **keys: Any) -> fl.Run:
    tables = BASE | {
        "task": {"name": f"{folder.parent}/softmax.py:Softmax", "clients": 8},
        "devices": BASE["devices"] | {"download_bytes_per_s": 1e3},
        "transfer": {"bits": "auto"},
    }
    return fl.run(tables, out=folder, versions=versions, clock="virtual", progress=False, **keys)


@pytest.mark.slow
def test_a_run_in_auto_bits_pays_for_true_sizes_and_continues_exactly(tmp_path: Path, said) -> None:
    whole = run_in_auto_bits(tmp_path / "whole", 24)
    run_in_auto_bits(tmp_path / "parts", 18, slots=1)
    parts = run_in_auto_bits(tmp_path / "parts", 24)
    assert any("resuming at version" in line for line in said), said
    assert parts.summary["weights_sha256"] == whole.summary["weights_sha256"]
    assert [*parts.updates.slot_s] == [*whole.updates.slot_s]
    assert parts.verify(replay=True)
    # Each byte has taken a millisecond, except for the head of an update
    counted = whole.updates.query("disposition == 'counted'")
    heads = counted.bytes_up + counted.bytes_down - 1e3 * (counted.slot_s - counted.train_s)
    assert heads.max() - heads.min() < 25 < counted.bytes_down.std()


def test_a_run_in_auto_bits_replays_after_a_rollback(tmp_path: Path) -> None:
    run_in_auto_bits(tmp_path / "old", 8)
    rollback(tmp_path / "old", "--version", 6, "--out", tmp_path / "new")
    assert run_in_auto_bits(tmp_path / "new", 8).verify(replay=True)


def test_the_loop_of_the_manual_reads_all_kept_updates(tmp_path: Path, monkeypatch, capsys) -> None:
    versions = simulate(tmp_path / "runs/first")
    monkeypatch.chdir(tmp_path)
    exec(example("docs/reference/run-folder.md", "msgpack.Unpacker"), {})
    assert capsys.readouterr().out.count(" delta [") == 3 * (len(versions) - 1)


def test_what_clients_remember_changes_no_byte_with_the_number_of_slots(tmp_path: Path) -> None:
    steps = [{"kind": "clip", "norm": 1.0}, {"kind": "noise", "std": 0.01}, *SQUEEZED]
    runs = [simulate(tmp_path / str(n), n, update=steps) for n in (1, 3)]
    assert runs[0] == runs[1]


def test_a_memory_makes_a_difference(tmp_path: Path) -> None:
    with_memory = simulate(tmp_path / "with", update=SQUEEZED)
    forgetful = [{**SQUEEZED[0], "error_feedback": False}, SQUEEZED[1]]
    without = simulate(tmp_path / "without", update=forgetful)
    # Given first turns that are the same, and later ones in which the memory is added
    assert with_memory[0] == without[0]
    assert with_memory[-1][0] != without[-1][0]


@pytest.mark.parametrize("strategy", ["fedavg", "fedadam", "median"])
def test_strategies_get_whole_deltas(tmp_path: Path, strategy: str) -> None:
    get_whole_deltas(tmp_path, strategy)


@pytest.mark.slow
@pytest.mark.tensorflow
def test_one_that_asks_clients_for_more_gets_them_too(tmp_path: Path) -> None:
    tasks.set_local_task(None, None)  # the experiment names its task
    get_whole_deltas(tmp_path, "scaffold", task=DIGITS)


def get_whole_deltas(folder: Path, strategy: str, **tables: Any) -> None:
    simulate(
        folder / strategy,
        update=[{"kind": "cast", "dtype": "bfloat16"}],
        aggregation={"strategy": strategy, "quorum": 3, "keep_updates": True},
        **tables,
    )


def test_a_strategy_that_mixes_weights_cannot_take_compressed_deltas(tmp_path: Path) -> None:
    with pytest.raises(UserError, match="with fedasync, clients send weights"):
        simulate(tmp_path, update=SQUEEZED, aggregation={"strategy": "fedasync"})
