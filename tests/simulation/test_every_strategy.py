"""Every strategy, from its experiment file to a model that has learned something."""

import json
from pathlib import Path
from typing import Any

import pytest

from fluffle.aggregator.ledger.reader import LedgerReader
from fluffle.aggregator.run_context import RunContext
from fluffle.aggregator.verify import replay, verify
from fluffle.schemas import Experiment
from fluffle.schemas.tables.aggregation import strategies
from fluffle.simulation.virtual_run import VirtualRun
from fluffle.worker.engines.trainer_reuse import TrainerPool
from fluffle.worker.tasks import registry
from tests.simulation.strategy_parameters import PARAMETERS
from tests.toy import write_toy

pytestmark = pytest.mark.slow

#: These ask clients for more than weights, which no task in NumPy sends.
WITH_CLIENTS = ("scaffold", "feddyn", "fednova")
in_tensorflow = (pytest.mark.tensorflow, pytest.mark.slow)


@pytest.mark.parametrize("name", [name for name in strategies() if name not in WITH_CLIENTS])
def test_it_learns_and_its_run_is_verified_and_replayed(name: str, tmp_path: Path) -> None:
    # Given a task in NumPy: what is tried here is the strategy
    task = write_toy(tmp_path / "toy").parent / "clouds.py:Clouds"
    registry.set_local_task(str(task), None)
    learn(name, tmp_path / "run", "clouds.py:Clouds")


@pytest.fixture(scope="module")
def trainers() -> TrainerPool:
    """As in a sweep, strategies that ask the same of their clients share one compiled training."""
    return TrainerPool()


@pytest.mark.nightly
@pytest.mark.parametrize(
    "name",
    [pytest.param(name, marks=in_tensorflow) for name in strategies()],
)
def test_it_learns_digits_with_tensorflow(name: str, tmp_path: Path, trainers: TrainerPool) -> None:
    learn(name, tmp_path, "digits-lr", trainers=trainers.of)
    trainers.end()


def learn(name: str, folder: Path, task: str, **how: Any) -> None:
    """A run of a hundred updates ends with a good model and a ledger that can be replayed."""
    # Given ten clients in flight whose durations differ
    aggregation = {"strategy": name, "quorum": 5, "keep_updates": True, **PARAMETERS.get(name, {})}
    document = {
        "experiment": {"versions": 100 // (aggregation["quorum"] or 5)},
        "task": {"name": task, "clients": 10},
        "training": {"optimizer": "sgd", "learning_rate": 0.5, "batch_size": 16},
        "aggregation": aggregation,
        "evaluation": {"every_updates": 100},
        "devices": {"delay": "exponential", "delay_s": 1.0},
    }
    experiment = Experiment.model_validate(document)

    # When a hundred of their updates have been counted
    VirtualRun(RunContext(experiment, folder, run_id="run"), slots=1, **how).run()

    # Then the model is right more often than not, and the run is what its ledger says
    ledger = LedgerReader(folder)
    try:
        ((metrics,),) = ledger.query(
            "SELECT metrics FROM evaluations ORDER BY version DESC LIMIT 1"
        )
        assert json.loads(metrics)["accuracy"] > 0.5
        assert verify(ledger) == []
        replayed = replay(ledger)
        assert replayed.problem is None
        assert replayed.other_bytes == []
    finally:
        ledger.close()
