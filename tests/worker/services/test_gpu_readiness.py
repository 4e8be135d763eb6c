"""A task with its own training code tells by its errors whether the worker's GPU can train."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest

from fluffle import ArrayTask
from fluffle.aggregator.ledger.writer import Ledger
from fluffle.aggregator.run_context import RunContext
from fluffle.aggregator.service import AggregatorService
from fluffle.broker.embedded import EmbeddedBroker
from fluffle.plugins.user_code import register_local_class
from fluffle.schemas import Experiment
from fluffle.worker.engines.gpu_faults import UnusableGpu
from fluffle.worker.services.worker import Fleet, WorkerService
from tests.worker.sharing import shared

CLIENTS = 5


class OneLarge(ArrayTask):
    too_large = "0"

    def weights(self):
        return {"w": np.zeros(3, np.float32)}

    def train(self, weights, client, rng, state):
        if client in self.too_large:
            raise RuntimeError("CUDA out of memory")
        return {"w": weights["w"] + 1}, 1, {}, {}

    def evaluate(self, weights):
        return {}


class AllLarge(OneLarge):
    too_large = "01234"


def federation(task: type, folder: Path) -> tuple[AggregatorService, WorkerService]:
    experiment = Experiment.model_validate(
        {
            "experiment": {"versions": 2},
            "task": {"name": register_local_class(task), "clients": CLIENTS},
            "participation": {"mode": "cohort"},
            "evaluation": {"every_updates": 0},
        }
    )
    broker = EmbeddedBroker()
    leader = AggregatorService(RunContext(experiment, folder), broker.aggregator())
    return leader, WorkerService(shared(broker.worker("w", 1), "w"), 1)


def test_one_large_client_fails_and_its_worker_stays(tmp_path: Path) -> None:
    leader, worker = federation(OneLarge, tmp_path)
    with ThreadPoolExecutor(1) as threads:
        working = threads.submit(worker.run)
        assert leader.run() == "finished"
        working.result()
    rounds = Ledger(tmp_path).query("SELECT updates FROM versions WHERE version > 0")
    assert rounds == [(CLIENTS - 1,)] * 2


def test_a_fleet_leaves_only_the_run_that_is_too_large(tmp_path: Path) -> None:
    large, of_large = federation(AllLarge, tmp_path / "large")
    small, of_small = federation(OneLarge, tmp_path / "small")
    with ThreadPoolExecutor(3) as threads:
        threads.submit(large.run)
        fleet = threads.submit(Fleet({"large": of_large, "small": of_small}).run)
        try:
            assert small.run() == "finished"
            with pytest.raises(UnusableGpu, match="too little memory"):
                fleet.result()
        finally:
            large.stop()
    assert Ledger(tmp_path / "large").count("failures") == 0
