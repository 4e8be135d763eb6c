"""Trainers that one run leaves for the next: the same bytes, and only those of Fluffle's tasks."""

import gc
import json
import os
import subprocess
import sys
import weakref
from pathlib import Path
from typing import Any

import pytest

from fluffle.aggregator.ledger.reader import LedgerReader
from fluffle.aggregator.run_context import RunContext
from fluffle.plugins import user_code
from fluffle.schemas import Experiment, Plan
from fluffle.simulation.virtual_run import VirtualRun
from fluffle.worker.engines.trainer_reuse import TrainerPool
from fluffle.worker.tasks.built_in.keras_tasks import DigitsLr
from tests.worker.xla import quick_flags

pytestmark = [pytest.mark.tensorflow, pytest.mark.slow]


def run(folder: Path, trainers: TrainerPool | None, name: str = "digits-lr", **tables: Any) -> str:
    document: dict[str, Any] = {
        "experiment": {"versions": 3, "seed": 1},
        "task": {"name": name, "clients": 5},
        "partition": {"kind": "dirichlet"},
        "training": {"optimizer": "adam", "epochs": 2},
        "evaluation": {"every_updates": 3, "examples": 50},
        "devices": {"delay": "half_normal", "delay_s": 3.0},
    }
    document = {k: {**document.get(k, {}), **tables.get(k, {})} for k in {**document, **tables}}
    experiment = Experiment.model_validate(document)
    more = {"trainers": trainers.of} if trainers else {}
    assert (
        VirtualRun(RunContext(experiment, folder, run_id="run"), slots=1, **more).run()
        == "finished"
    )
    if trainers:
        trainers.end()
    ledger = LedgerReader(folder)
    rows = ledger.query("SELECT weights_sha256 FROM versions ORDER BY version")
    rows += ledger.query("SELECT metrics FROM evaluations ORDER BY version")
    ledger.close()
    return str(rows)


@pytest.mark.nightly
def test_what_was_compiled_for_one_seed_gives_the_bytes_of_another(tmp_path: Path) -> None:
    # Given settings of which some come to a compiled training from outside
    settings: list[dict[str, Any]] = [
        {},
        {"experiment": {"seed": 2}},
        {"aggregation": {"quorum": 2}},
        {"partition": {"kind": "iid"}, "task": {"clients": 8}, "evaluation": {"examples": 80}},
        {"devices": {"delay_s": 9.0}},
    ]
    trainers = TrainerPool()
    shared = [run(tmp_path / f"s{n}", trainers, **t) for n, t in enumerate(settings)]
    # When they run one after the other, one training is compiled for all
    assert (trainers.built, trainers.reused) == (1, 4)
    # And each has the bytes and the metrics of a run by itself
    alone = [run(tmp_path / f"a{n}", None, **t) for n, t in enumerate(settings)]
    assert shared == alone
    # And what a training is made of is compiled anew
    run(tmp_path / "other", trainers, training={"learning_rate": 0.01})
    assert (trainers.built, trainers.reused) == (2, 4)


def scaled(task: Any, x: Any) -> Any:
    """Outside the class: what it reads of the run is not to be seen in the class's own code."""
    return x * task.seed


class Scaled(DigitsLr):
    """A user's task whose compiled training depends on the run's seed."""

    def preprocess(self, x: Any) -> Any:
        return scaled(self, super().preprocess(x))


def test_a_users_task_is_compiled_anew_for_each_run(tmp_path: Path) -> None:
    name, trainers = user_code.register_local_class(Scaled), TrainerPool()
    for seed in (1, 2):
        tables = {"experiment": {"seed": seed, "versions": 1}, "training": {"epochs": 1}}
        shared = run(tmp_path / f"shared-{seed}", trainers, name, **tables)
        assert shared == run(tmp_path / f"alone-{seed}", None, name, **tables)
    assert (trainers.built, trainers.reused) == (2, 0)


def test_a_trainer_that_no_other_run_can_use_is_not_kept() -> None:
    pytest.importorskip("keras")  # now, because its import can keep the callers' variables alive
    experiment = Experiment.model_validate(
        {"task": {"name": user_code.register_local_class(Scaled), "clients": 2}}
    )
    trainers = TrainerPool()
    trainer = weakref.ref(trainers.of(Plan.of(experiment, "delta")))
    trainers.end()
    gc.collect()
    assert trainer() is None


#: Makes runs on JAX with these (seed, learning rate). After each run, prints the final weights'
#: hash, how often a trainer was reused, and how many bytes of arrays JAX holds.
ON_JAX = """
import gc, json, sys, tempfile
from pathlib import Path

from fluffle.aggregator.run_context import RunContext
from fluffle.config.python_arguments import resolve
from fluffle.monitor.terminal_display import Display
from fluffle.runner.launch import launch
from fluffle.worker.engines.trainer_reuse import TrainerPool

trainers = TrainerPool()
for seed, rate in json.loads(sys.argv[1]):
    keys = {"task": "digits-lr", "clients": 3, "versions": 1, "engine": "jax", "partition": "iid"}
    keys |= {"seed": seed, "learning_rate": rate, "evaluation.every_updates": 0}
    folder = Path(tempfile.mkdtemp(dir="."))
    run = RunContext(resolve({}, keys).experiment, folder, clock="virtual")
    with Display("run", quiet=True) as display:
        summary = launch(run, display, shared=trainers)
    import jax

    gc.collect()
    held = sum(array.nbytes for array in jax.live_arrays())
    print(json.dumps([summary["weights_sha256"], trainers.reused, held]))
"""


def on_jax(folder: Path, *runs: tuple[int, float]) -> list[Any]:
    command = [sys.executable, "-c", ON_JAX, json.dumps(runs)]
    environment = os.environ | {"XLA_FLAGS": quick_flags()}
    lines = subprocess.check_output(command, cwd=folder, env=environment).splitlines()
    return [*map(json.loads, lines)]


@pytest.mark.nightly
def test_runs_on_jax_share_programs_and_keep_their_bytes_but_no_examples(tmp_path: Path) -> None:
    # Given a sweep over seeds, and one over rates that begins with the last run of the first
    _, (shared, reused, _) = on_jax(tmp_path, (1, 0.1), (2, 0.1))
    hashes, _, held = zip(*on_jax(tmp_path, *((2, n / 10) for n in range(1, 7))), strict=True)
    # Then a reused program gives the bytes of a new one
    assert (shared, reused) == (hashes[0], 1)
    # And the examples of earlier runs do not pile up
    assert held[5] < 1.1 * held[3]
