"""Measures the time that an update of an ``ArrayTask`` needs besides the task's own code."""

from __future__ import annotations

import statistics
import tempfile
import time
from pathlib import Path
from typing import Any

import numpy as np

from fluffle import ArrayTask
from fluffle.aggregator.run_context import RunContext
from fluffle.plugins.user_code import give
from fluffle.schemas import Experiment, Plan
from fluffle.worker.training.interface import Job

#: The 784-128-10 network: 101,770 parameters.
SHAPES = {"hidden": (784, 128), "hidden_bias": (128,), "out": (128, 10), "out_bias": (10,)}


class Nothing(ArrayTask):
    """A task with almost no training: each turn changes the weights a little."""

    sizes = SHAPES
    #: The seconds that each call of ``train`` needed for the task's own code.
    own_s: list[float]

    def weights(self) -> dict[str, Any]:
        """Returns zeros."""
        type(self).own_s = []
        return {name: np.zeros(shape, np.float32) for name, shape in self.sizes.items()}

    def client_indices(self, client: str) -> Any:
        """Returns as many examples as the virtual clock needs."""
        return np.arange(10, dtype=np.int32)

    def train(self, weights: dict[str, Any], client: str, rng: Any, state: Any) -> Any:
        """Move the weights a little, in a direction that belongs to the client."""
        started = time.thread_time()
        for array in weights.values():
            array += np.float32(1e-3 * (int(client) % 7 - 3))
        self.own_s.append(time.thread_time() - started)
        return weights, 10, {"loss": 0.0}, {}

    def evaluate(self, weights: dict[str, Any]) -> dict[str, float]:
        """Returns a constant, because there is nothing to measure."""
        return {"loss": 0.0}


def experiment(versions: int) -> Experiment:
    """Returns an experiment with ten updates in a version and twenty clients at the same time."""
    return Experiment.model_validate(
        {
            "experiment": {"versions": versions},
            "task": {"name": give(Nothing), "clients": 100},
            "participation": {"concurrency": 20},
            "aggregation": {"strategy": "fedbuff", "quorum": 10},
            "evaluation": {"every_updates": 0},
        }
    )


def of_trainer(updates: int) -> list[float]:
    """Returns the CPU seconds that the trainer needs for each update, without the task's own
    code.
    """
    from fluffle.worker.engines.arrays import ArrayTrainer

    trainer = ArrayTrainer(Plan.of(experiment(1), "delta"))
    base, seconds = trainer.initial(), []
    for turn in range(updates):
        started = time.thread_time()
        trainer.train(base, Job(str(turn % 100), turn))
        seconds.append(time.thread_time() - started - Nothing.own_s[-1])
    return seconds


def of_run(versions: int) -> float:
    """Returns the CPU seconds that a whole run needs for each update, without the task's own
    code.

    The result includes the time for messages, checks, sums, versions on disk and the ledger. CPU
    time is measured, not real time, because a run waits for the disk after each version.
    """
    from fluffle.simulation.virtual import VirtualRun

    with tempfile.TemporaryDirectory() as folder:
        run = VirtualRun(RunContext(experiment(versions), Path(folder), run_id="run"), slots=1)
        started = time.process_time()
        run.run()
        seconds = time.process_time() - started
    return (seconds - sum(Nothing.own_s)) / len(Nothing.own_s)


def measure(updates: int = 500, rounds: int = 3) -> list[str]:
    """Returns the rows of the table: medians of several rounds, in CPU ms for an update."""
    trainer: list[float] = []
    run: list[float] = []
    for _ in range(rounds):
        trainer.append(statistics.median(of_trainer(updates)))
        run.append(of_run(updates // 10))
    parameters = sum(int(np.prod(shape)) for shape in Nothing.sizes.values())
    lines = [
        f"| ArrayTask of {parameters:,} parameters | CPU ms an update | lowest to highest | aim |",
        "| --- | --- | --- | --- |",
    ]
    for name, found in {"the trainer around train()": trainer, "a whole run": run}.items():
        low, middle, high = (1e3 * f(found) for f in (min, statistics.median, max))
        lines.append(f"| {name} | {middle:.2f} | {low:.2f} to {high:.2f} | ≤ 2 |")
    return lines
