"""The steps from an experiment to its first turn."""

from pathlib import Path

import pytest

import fluffle as fl

#: A task that writes a line whenever it reads its data.
TASK = """
from functools import cached_property

import numpy as np

from fluffle import ArrayTask


class Mean(ArrayTask):
    @cached_property
    def numbers(self):
        with open("reads.txt", "a") as file:
            print("read", file=file)
        return np.ones(3, np.float32)

    def weights(self):
        return {"mean": 0 * self.numbers}

    def train(self, weights, client, rng, state):
        return {"mean": self.numbers}, 1, {}, None

    def evaluate(self, weights):
        return {"loss": float(np.abs(weights["mean"] - self.numbers).sum())}
"""


def test_the_checks_and_the_run_share_a_task_from_a_relative_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("mean.py").write_text(TASK)
    fl.run(task="mean.py:Mean", code=".", clients=2, versions=1, progress=False)
    assert Path("reads.txt").read_text().split() == ["read"]
