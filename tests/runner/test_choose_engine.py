"""``training.engine = "auto"``: chosen once, said, written down."""

import json
import os
import subprocess
import sys
import tomllib
from contextlib import closing
from pathlib import Path

import pytest

from fluffle.aggregator.ledger.reader import LedgerReader
from fluffle.aggregator.run_context import RunContext
from fluffle.aggregator.service import AggregatorService
from fluffle.broker.embedded import EmbeddedBroker
from fluffle.runner.choose_engine import resolve_engine, with_engine
from fluffle.schemas import Experiment, UserError

ROOT = Path(__file__).parents[2]
FILE = """
experiment = { versions = 2 }
task = { name = "digits-lr", clients = 4 }
training = { engine = "auto", lanes = 2, optimizer = "sgd" }
participation = { mode = "cohort" }
devices = { delay = "exponential", delay_s = 1.0 }
"""
TABLES = tomllib.loads(FILE)


def run(folder: Path, *settings: str) -> str:
    """What a run under the virtual clock says beside its summary."""
    file = folder.parent / "experiment.toml"
    file.write_text(FILE)
    words = [word for setting in settings for word in ("--set", setting)]
    command = [sys.executable, "-m", "fluffle", "run", str(file), "--clock", "virtual", *words]
    done = subprocess.run(
        [*command, "--out", str(folder)], check=True, capture_output=True, text=True
    )
    return done.stderr + done.stdout


def engine_of(folder: Path) -> tuple[str | None, int | None]:
    with closing(LedgerReader(folder)) as ledger:
        training = json.loads(ledger.meta["experiment"])["training"]
    return training.get("engine"), training.get("lanes")


@pytest.mark.timeout(900)
@pytest.mark.tensorflow
@pytest.mark.nightly
def test_a_run_is_on_jax_where_all_that_it_asks_for_is_there(tmp_path: Path) -> None:
    pytest.importorskip("jax", reason="the extra jax is not installed")
    # Given an experiment that leaves the engine to us, when it runs
    said = run(tmp_path / "all")
    # Then it is on JAX, and goes on there
    assert "training.engine = 'auto': jax (JAX is installed and supports this run)" in said
    assert engine_of(tmp_path / "all") == ("jax", 2)
    assert "'auto': jax (the run in" in run(tmp_path / "all", "experiment.versions=3")
    # And on TensorFlow where JAX lacks something, which is said
    said = run(tmp_path / "steps", "training.steps=3")
    assert "'auto': tensorflow (training.engine = 'jax' counts epochs, but training.steps" in said
    assert engine_of(tmp_path / "steps") == (None, None)


def test_an_aggregator_by_itself_chooses_no_engine(tmp_path: Path) -> None:
    experiment = Experiment.model_validate(TABLES)
    with pytest.raises(UserError, match=r"Set training\.engine to tensorflow or jax"):
        AggregatorService(
            RunContext(experiment, tmp_path, run_id="r"), EmbeddedBroker().aggregator()
        )


def test_without_jax_the_experiment_is_as_if_it_had_said_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Given a process that has TensorFlow in use
    monkeypatch.setattr("fluffle.worker.engines.runtime._configured", True)
    monkeypatch.setenv("KERAS_BACKEND", "tensorflow")
    # When the engine is chosen there
    plain = Experiment.model_validate({**TABLES, "training": {"optimizer": "sgd"}})
    found, _ = resolve_engine(Experiment.model_validate(TABLES), tmp_path, tmp_path)
    # Then the experiment has the bytes of one that leaves it out
    assert found.model_dump_json() == plain.model_dump_json()
    assert with_engine(plain, "jax").training.engine == "jax"


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_tensorflow_trains_the_models_whose_convolutions_it_computes_faster() -> None:
    pytest.importorskip("jax", reason="the extra jax is not installed")
    # Given the networks of benchmarks/engines, whose README.md has the speeds of both engines
    script = """
from fluffle.worker.engines.runtime import configure
configure(1, "jax")
import keras, networks
from fluffle.schemas.tables.task_and_partition import PartitionTable
from fluffle.worker.training.keras.building import new_model
from fluffle.worker.engines.jax.support_checks import is_slower
for name, kind in vars(networks).items():
    if isinstance(kind, type) and kind.__module__ == "networks" and kind is not networks.Made:
        task = kind(clients=2, partition=PartitionTable(), seed=1)
        with keras.StatelessScope(initialize_variables=False):  # JAX compiles each initialiser
            print(name, is_slower(new_model(task)))
"""
    folders = os.pathsep.join(str(ROOT / "benchmarks" / name) for name in ("engines", "niid"))
    # When each is judged
    done = subprocess.run(
        [sys.executable, "-c", script],
        env={**os.environ, "PYTHONPATH": folders, "JAX_PLATFORMS": "cpu"},
        capture_output=True,
        text=True,
    )
    # Then JAX is slower for the one that it trained more slowly
    found = dict(line.split() for line in done.stdout.splitlines())
    assert len(found) == 8, done.stderr
    assert {name for name, slower in found.items() if slower == "True"} == {"MobileNet"}
