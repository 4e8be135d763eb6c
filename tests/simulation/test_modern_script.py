"""A script may use today's Python, also if its classes are copied to other processes."""

import subprocess
import sys

import pytest

SCRIPT = """
from dataclasses import dataclass
from functools import cache, lru_cache
from typing import TYPE_CHECKING, NamedTuple
import numpy as np
import fluffle as fl

if TYPE_CHECKING:
    from numpy.random import Generator
    from numpy.typing import NDArray

type Weights = dict[str, NDArray]

@dataclass
class Settings:
    step: Step
    table: NDArray | None = None

class Step(NamedTuple):
    size: float
    mask: NDArray | None = None

SETTINGS = Settings(Step(0.5))

@cache
def fibonacci(n: int) -> int:
    return n if n < 2 else fibonacci(n - 1) + fibonacci(n - 2)

def same[T](value: T, *, rng: Generator | None = None) -> T:
    return value

class Halves:
    def split(self, labels: NDArray, clients: int, rng: Generator, owners: NDArray | None):
        return np.array_split(np.arange(len(labels)), clients)

class Counts(fl.ArrayTask):
    def __init__(self, start: NDArray | None = None):
        self.start = np.zeros(1)
    def weights(self) -> Weights:
        return {"w": self.start}
    def dataset(self):
        return np.arange(40.0)[:, None], np.arange(40) % 2
    @lru_cache(maxsize=2)
    def step(self) -> float:
        return SETTINGS.step.size * fibonacci(10)
    def train(self, weights: Weights, client: str, rng: Generator, state):
        return {"w": same(weights["w"]) + self.step()}, len(self.client_indices(client)), {}, {}
    def evaluate(self, weights: dict[str, NDArray]):
        return {"loss": 0.0}

keys = {"strategy": "fedavg", "mode": "cohort", "versions": 2, "progress": False}
for workers in (0, 2):
    run = fl.run(task=Counts, partition=Halves, clients=2, clock="virtual", workers=workers, **keys)
    print(run.model["w"].item())
"""


@pytest.mark.slow
def test_late_annotations_aliases_and_caches_work_in_threads_and_in_processes(tmp_path):
    (tmp_path / "script.py").write_text(SCRIPT)
    done = subprocess.run(
        [sys.executable, "script.py"], cwd=tmp_path, capture_output=True, text=True
    )
    assert (done.stdout.split(), done.stderr) == (["55.0", "55.0"], "")
