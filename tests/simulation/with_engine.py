"""``python -m tests.simulation.with_engine ENGINE FOLDER``: makes the run "whole" without a stop,
and the run "parts" with stops. A process has one engine, so each engine needs its own process.
"""

import sys
from functools import cache
from pathlib import Path

from fluffle.worker.engines.registry import make_trainer
from fluffle.worker.engines.runtime import configure
from tests.simulation.stopping import experiment, start

KERAS = """
import keras
import numpy as np
from fluffle import Examples, Task

class Tiny(Task):
    def dataset(self):
        x = np.random.default_rng(0).normal(size=(256, 4)).astype(np.float32)
        return Examples(x, (x[:, 0] > 0).astype(np.int32))

    test = dataset

    def model(self):
        layers = [keras.layers.Dense(8, "relu"), keras.layers.Dropout(0.1), keras.layers.Dense(2)]
        return keras.Sequential([keras.Input((4,)), *layers])
"""


def main(engine: str, folder: Path) -> None:
    configure(2, engine)
    lanes = {"lanes": 2} if engine == "jax" else {}
    given = experiment(
        task={"name": "tiny.py:Tiny"},
        partition={"kind": "iid"},
        training={"engine": engine, "keep_state": None, "optimizer": "sgd", **lanes},
        aggregation={"strategy": "scaffold", "quorum": None},
        participation={"mode": "cohort", "concurrency": None, "sampling_rate": 0.4},
        experiment={"versions": 5},
    )
    trainers = cache(make_trainer)  # one slot may keep its trainer, which saves compiling
    assert start(given, folder / "whole", slots=1, trainers=trainers).run() == "finished"
    while start(given, folder / "parts", events=9, slots=1, trainers=trainers).run() == "stopped":
        print("stopped")


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]))
