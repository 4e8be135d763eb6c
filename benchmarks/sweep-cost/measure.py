"""Measures how much time a run of a sweep needs besides its training, with and without shared
trainers.

``python benchmarks/sweep-cost/measure.py TASK``: makes runs of four versions with three updates
each, under the virtual clock, in one process with one training thread. Runs with and without shared
trainers alternate. The first run of each kind is shown separately, because it also imports
TensorFlow or compiles functions.
"""

from __future__ import annotations

import statistics
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from fluffle.aggregator.run_context import RunContext
from fluffle.config.sources import resolve
from fluffle.monitor.display import Display
from fluffle.runner.launch import launch
from fluffle.runner.placement import Placement
from fluffle.worker.engines.reuse import Trainers

SEEDS = range(1, 9)


def tables(task: str) -> dict[str, Any]:
    """Returns a small experiment, in which the training takes only a small part of the time."""
    return {
        "experiment": {"versions": 4},
        "task": {"name": task, "clients": 10},
        "partition": {"kind": "iid", "examples_per_client": 100},
        "aggregation": {"quorum": 3},
        "evaluation": {"test": "always", "every_updates": 6, "examples": 500},
        "devices": {"preset": "article"},
    }


def run(task: str, seed: int, folder: Path, shared: Trainers | None) -> float:
    """Returns how many seconds a run takes besides training and evaluations."""
    resolved = resolve(tables(task), {"seed": seed})
    started = time.perf_counter()
    with Display("run", quiet=True) as display:
        context = RunContext(resolved.experiment, folder, clock="virtual")
        summary = launch(context, display, Placement(slots=1), shared=shared)
    whole = time.perf_counter() - started
    busy = summary["train_fraction"] * summary["wall_s"] if shared and shared.reused else 0.0
    return whole - busy if busy else whole


def main() -> None:
    """Print the table."""
    task = sys.argv[1] if len(sys.argv) > 1 else "digits-lr"
    shared = Trainers()
    found: dict[str, list[float]] = {"by itself": [], "in a sweep": []}
    with tempfile.TemporaryDirectory() as folder:
        for seed in SEEDS:
            place = Path(folder) / f"alone-{seed}"
            found["by itself"].append(run(task, seed, place, None))
            place = Path(folder) / f"shared-{seed}"
            found["in a sweep"].append(run(task, seed, place, shared))
    print(f"{task}, {len(SEEDS)} seeds; trainers built {shared.built}, lent again {shared.reused}")
    for name, seconds in found.items():
        rest = seconds[1:]
        print(
            f"{name}: first {seconds[0]:.2f} s, then a median of {statistics.median(rest):.2f} s "
            f"({min(rest):.2f} to {max(rest):.2f})"
        )


if __name__ == "__main__":
    main()
