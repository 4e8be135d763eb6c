"""Measures the CPU time and the size of a simulation's checkpoint."""

import os
import tempfile
import time
from pathlib import Path
from typing import Any

import numpy as np

import fluffle as fl
from fluffle.aggregator.run_context import RunContext
from fluffle.config.python_arguments import resolve
from fluffle.simulation.checkpoint_schedule import EVERY
from fluffle.simulation.checkpoints import CHECKPOINT
from fluffle.simulation.virtual_run import VirtualRun

#: Parameters of the model, clients, whether each keeps a model's worth of state, and updates.
CASES = [(100_000, 1000, False, 10_000), (100_000, 1000, True, 2000), (5_000_000, 1000, False, 200)]


class Shift(fl.ArrayTask):
    """Trains in almost no time."""

    def __init__(self, *arguments: Any, size: int, **more: Any) -> None:
        super().__init__(*arguments, **more)
        self.size = size

    def weights(self) -> Any:
        return {"w": np.zeros(self.size, np.float32)}

    def client_indices(self, client: str) -> Any:
        return np.arange(60)

    def train(self, weights: Any, client: str, rng: Any, state: Any) -> Any:
        weights["w"] += 0.001
        return weights, 60, {"loss": 1.0}, weights if self.training.keep_state else {}

    def evaluate(self, weights: Any) -> Any:
        return {"loss": 1.0}


class Timed(VirtualRun):
    """Measures its last checkpoint."""

    def _save(self, leader: Any) -> Any:
        began = time.thread_time()
        saved = super()._save(leader)
        self.cpu_s = time.thread_time() - began
        return saved


def main() -> None:
    print("| parameters | client state | updates | size | CPU time |")
    os.environ[EVERY] = "1h"  # saves the checkpoint before the last version, whatever its size
    for size, clients, keeps_state, updates in CASES:
        tables = {
            "experiment": {"versions": updates // 10},
            "task": {"name": Shift, "clients": clients, "parameters": {"size": size}},
            "training": {"keep_state": keeps_state},
            "participation": {"concurrency": 100},
            "aggregation": {"strategy": "fedbuff", "quorum": 10},
            "devices": {"delay": "half_normal", "delay_s": 10.0},
        }
        with tempfile.TemporaryDirectory() as folder:
            run = Timed(RunContext(resolve(tables, {}).experiment, Path(folder)), slots=1)
            assert run.run() == "finished"
            stored = sum(path.stat().st_size for path in Path(folder, CHECKPOINT).rglob("*"))
        print(
            f"| {size:,} | {'yes' if keeps_state else 'no'} | {updates:,} | {stored / 1e6:.0f} MB "
            f"| {run.cpu_s:.2f} s |"
        )


if __name__ == "__main__":
    main()
