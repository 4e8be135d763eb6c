"""Reads given examples as a task's training data."""

from typing import Any

import numpy as np
import pytest

pytest.importorskip("tensorflow")

from fluffle import Examples, Task
from fluffle.schemas.tables.task_and_partition import PartitionTable
from fluffle.worker.tasks.task import examples_of

X = np.random.default_rng(1).normal(size=(50, 3)).astype(np.float32)
Y = np.arange(50) % 4


def given(data: Any, **others: Any) -> Task:
    """A task whose training examples are these."""
    own = {"model": None, "dataset": lambda self: data, "test": lambda self: (X, Y)} | others
    return type("Given", (Task,), own)(clients=5, partition=PartitionTable(), seed=0)


def read(data: Any) -> Examples:
    return examples_of(given(data), "dataset")
