"""Shows where the time and the memory of a worker's start go; prints a table.

python benchmarks/compose/one_worker.py [TASK]
"""

import importlib
import os
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import psutil


def steps(task: str) -> Iterator[str]:
    """Does what a worker does, and yields the name of each step after it."""
    from fluffle.schemas import Experiment, Plan
    from fluffle.worker.engines.registry import make_trainer, make_tried_trainer
    from fluffle.worker.engines.runtime import configure
    from fluffle.worker.training.interface import Job

    plan = Plan.of(Experiment.model_validate({"task": {"name": task}}), "delta")
    configure(1)
    yield "import Fluffle"
    importlib.import_module("torch" if "torch" in task else "keras")
    yield "import the framework"
    trainer = make_trainer(plan)
    weights = trainer.initial()
    yield "build the model"
    make_tried_trainer(plan)
    yield "try the task"
    trainer.train(weights, Job("0", 1))
    yield "first training"
    trainer.train(weights, Job("1", 2))
    yield "second training"


def main(task: str = "in_keras.py:ResNet") -> None:
    os.environ["FLUFFLE_TASK"] = str(Path(__file__).parent)
    print("| step | time | own memory | libraries |\n| --- | --- | --- | --- |")
    began = time.monotonic()
    for step in steps(task):
        memory = psutil.Process().memory_info()
        sizes = f"{(memory.rss - memory.shared) / 1e6:.0f} MB | {memory.shared / 1e6:.0f} MB"
        print(f"| {step} | {time.monotonic() - began:.1f} s | {sizes} |")
        began = time.monotonic()


if __name__ == "__main__":
    main(*sys.argv[1:])
