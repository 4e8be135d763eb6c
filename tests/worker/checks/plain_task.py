"""A small Keras task, and variants of it."""

from typing import Any

import pytest

pytest.importorskip("tensorflow")

import keras
from keras import layers

from fluffle import Examples, Task
from fluffle.schemas.tables.task_and_partition import PartitionTable, TaskTable
from tests.worker.models import X, Y


class Plain(Task):
    """Two classes of four numbers."""

    def model(self) -> keras.Model:
        """One layer."""
        last = layers.Dense(2, activation="softmax")
        return keras.Sequential([keras.Input((4,)), last])

    def dataset(self) -> Examples:
        """All examples."""
        return Examples(X, Y)

    test = dataset


def changed(**attributes: Any) -> type[Task]:
    return type("Mine", (Plain,), {"__module__": __name__} | attributes)


def made(task: type[Task]) -> Task:
    return task.of(TaskTable(name="x", clients=2), PartitionTable(), 42)
