"""A task with a hundred examples of five people."""

from typing import Any

import numpy as np
from numpy.typing import NDArray

from fluffle.schemas.tables.task_and_partition import PartitionTable
from fluffle.worker.data.nested_arrays import Examples
from fluffle.worker.tasks.task import Task


class Hundred(Task):
    """A hundred examples of ten labels, in order, of five people."""

    def model(self) -> Any:
        raise NotImplementedError

    def dataset(self) -> Examples:
        return Examples(np.arange(100.0).reshape(100, 1), np.repeat(np.arange(10), 10))

    def test(self) -> Examples:
        return Examples(np.zeros((7, 1)), np.zeros(7, int))

    def owners(self) -> NDArray[Any]:
        return np.repeat(np.arange(5), [1, 9, 20, 30, 40])


def made(kind: type[Task] = Hundred, share: float = 0.2, partition: str = "iid") -> Task:
    task = kind(5, PartitionTable(kind=partition), 3)
    task.validation_share = share
    return task
