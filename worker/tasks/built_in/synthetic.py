"""Synthetic(alpha, beta): Li et al. 2020 (FedProx, arXiv 1812.06127), section 5.1."""

from __future__ import annotations

from functools import cached_property
from types import ModuleType
from typing import TYPE_CHECKING, Any, Self

import numpy as np
from numpy.typing import NDArray

from fluffle.schemas.tables.task_and_partition import PartitionTable, TaskTable
from fluffle.worker.data.nested_arrays import Examples
from fluffle.worker.datasets import Dataset, Progress, synthetic
from fluffle.worker.tasks.built_in.keras_tasks import StoredTask

if TYPE_CHECKING:
    import keras


class SyntheticLr(StoredTask):
    """Softmax regression on data that is generated from the experiment's seed.

    The data have one device for each client of the run, but at least 30 devices. The labels of each
    device come from the device's own model. In a natural partition, client k has the data of device
    k. Test examples of a device without a client are left out, because no client could learn the
    model of this device.
    """

    #: The keys ``synthetic_…`` of this table say how the data are generated.
    table = TaskTable()

    @classmethod
    def of(cls, table: TaskTable, partition: PartitionTable, seed: int) -> Self:
        task = cls(table.clients, partition, seed)
        task.table = table
        return task

    @classmethod
    def prepare(cls, progress: Progress) -> None:
        """Does nothing, because the data are not fetched."""

    @cached_property
    def arrays(self) -> Dataset:
        """The examples of all devices."""
        table = self.table
        devices = max(synthetic.DEVICES, self.clients)
        alpha = 1.0 if table.synthetic_alpha is None else table.synthetic_alpha
        beta = 1.0 if table.synthetic_beta is None else table.synthetic_beta
        iid = bool(table.synthetic_iid)
        sizes = table.synthetic_sizes
        return synthetic.generate(alpha, beta, iid, devices, self.seed, sizes)

    def layers(self, of: ModuleType) -> list[keras.Layer]:
        return [
            of.Input((synthetic.DIMENSION,)),
            of.Dense(synthetic.CLASSES, activation="softmax"),
        ]

    def test(self) -> Examples:
        return Examples(self.arrays.x_test[self._tested], self.arrays.y_test[self._tested])

    def test_owners(self) -> NDArray[Any] | None:
        return np.asarray(self.arrays.owner_test)[self._tested]

    @cached_property
    def _tested(self) -> NDArray[np.bool_]:
        """Whether each test example is used, shape (test examples,)."""
        devices = np.asarray(self.arrays.owner_test)
        return (devices < self.clients) | (self.partition.kind != "natural")
