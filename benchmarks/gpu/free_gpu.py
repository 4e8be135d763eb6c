"""``free_gpu.py [MB …]``: as ``host.py``, but the updates stay on a GPU that needs no time.

This GPU is a stand-in, so the figures are only the most that the host allows with any GPU.
"""

import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import numpy as np
from host import COHORT, ROUNDS, TENSORS, WARM_ROUNDS

from fluffle.aggregator.run_context import RunContext
from fluffle.schemas import Experiment
from fluffle.schemas.tensors import spec
from fluffle.simulation.virtual_run import VirtualRun
from fluffle.worker.engines.runtime import configure
from fluffle.worker.training.interface import LocalTrainer, TrainingResult
from fluffle.worker.training.rows import RowMaker


class Free(LocalTrainer):
    """A trainer, and its own GPU. Only the sum that it returns is real work: one copy."""

    def __init__(self, megabytes: float, began: dict[int, float]) -> None:
        size = int(megabytes * 1e6 / 4 / TENSORS)
        self._first = {f"trainable/{i}": np.ones(size, np.float32) for i in range(TENSORS)}
        self._rows = RowMaker.of(self, spec(self._first), {name: name for name in self._first})
        self._sum = np.full(self._rows.layout.size, 1e-6)
        self._measures = np.full(1 + len(self._rows.layout.places), 1e-6)
        self._began = began

    def free_bytes(self):
        return 10**12

    def to_host(self, values):
        """Only a checkpoint asks for this, after the measured rounds."""
        return self._sum.astype(np.float32)

    def weighted_sum(self, start, terms):
        return self._sum.copy()

    def initial(self):
        return self._first

    def train(self, base, job, stop=None):
        self._began.setdefault(job.version, time.perf_counter())
        assert job.row
        return TrainingResult(self._rows.arrays(None, self._measures, base, job), 50, {"loss": 1.0})

    def evaluate(self, weights, scope=None):
        return {"loss": 1.0}, 1


def rate(megabytes: float, clients: int, **tables: Any) -> float:
    # The simulation counts each client's examples, so it needs a data set.
    tables |= {
        "experiment": {"versions": ROUNDS + 2},
        "task": {"name": "digits-lr", "clients": clients},
    }
    began: dict[int, float] = {}
    with tempfile.TemporaryDirectory() as folder:
        context = RunContext(Experiment.model_validate(tables), Path(folder))
        run = VirtualRun(context, slots=1, trainers=lambda plan: Free(megabytes, began))
        assert run.run() == "finished"
    return COHORT * (ROUNDS - WARM_ROUNDS) / (began[ROUNDS] - began[WARM_ROUNDS])


if __name__ == "__main__":
    configure(1)
    print("| model | sampled rounds of FedAvg | the default, all train |\n| --- | --- | --- |")
    sampled = {"mode": "cohort", "sampling_rate": COHORT / 1000}
    for mb in map(float, sys.argv[1:] or (0.65, 6.5)):
        rounds = rate(mb, 1000, participation=sampled, aggregation={"strategy": "fedavg"})
        print(f"| {mb} MB | {rounds:.0f} | {rate(mb, COHORT):.0f} |", flush=True)
