"""Runs a user's partition: a class in a file beside the experiment, or in an installed package."""

from pathlib import Path
from typing import Any, Protocol

import numpy as np
from numpy.typing import ArrayLike, NDArray

from fluffle.plugins.registry import PARTITION, call_plugin
from fluffle.schemas import UserError
from fluffle.schemas.tables.task_and_partition import PartitionTable


class Partition(Protocol):
    """Distributes the examples to clients. The arguments of its ``__init__`` come from
    ``[partition.parameters]``.

    >>> class Halves:
    ...     def split(self, labels, clients, rng, owners):
    ...         return np.array_split(np.arange(len(labels) // 2), clients)
    >>> [part.tolist() for part in Halves().split(np.zeros(8), 2, np.random.default_rng(0), None)]
    [[0, 1], [2, 3]]
    """

    def split(
        self, labels: NDArray[Any], clients: int, rng: np.random.Generator, owners: ArrayLike | None
    ) -> list[NDArray[Any]]:
        """Returns the indices of each client's examples. Each client must have at least one
        example.

        labels: the target of every example.
        owners: the owner of every example, or None.
        rng: the only source of randomness, since every worker must get the same result.
        """
        ...


def custom_partition(
    table: PartitionTable,
    labels: NDArray[Any],
    clients: int,
    rng: np.random.Generator,
    owners: ArrayLike | None,
    code: Path | None = None,
) -> list[NDArray[Any]]:
    """Returns the indices of each client's examples in the user's partition."""
    name = table.kind
    made = PARTITION.make(name, table.parameters, code)
    parts = call_plugin(
        f"partition {name}",
        made,
        lambda: [np.asarray(part) for part in made.split(labels, clients, rng, owners)],
    )
    if len(parts) != clients:
        raise UserError(f"the partition {name} returned {len(parts)} parts for {clients} clients")
    for client, part in enumerate(parts):
        if part.ndim != 1 or part.dtype.kind not in "iu" or not part.size:
            raise UserError(
                f"the partition {name} must return a list of indices for client {client}"
            )
        if part.min() < 0 or part.max() >= len(labels):
            raise UserError(
                f"the partition {name} gives client {client} an example that does not exist: "
                f"there are only {len(labels)}"
            )
    return parts
