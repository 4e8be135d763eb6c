"""Counts the patients whom a training leaves out. The count is exact, so only the log has it."""

from collections.abc import Callable

import numpy as np

from fluffle.base.errors import describe
from fluffle.schemas.tensors import Array
from fluffle.worker.tasks.per_client_metrics import Indices
from fluffle.worker.type_aliases import Tensor

#: The norms of so many micro batches are read together, because reading waits for a GPU.
_READ_AT_ONCE = 1000


class LeftOut:
    """The patients who have counted as zero in a step. Each is known by its first row."""

    def __init__(self, read: Callable[[list[Tensor]], Array]) -> None:
        self.cause = "their gradients are not finite"
        self._read = read
        self._found: set[int] = set()
        self._unread: list[Indices] = []
        self._norms: list[Tensor] = []

    def add_error(self, first_row: int, error: Exception) -> None:
        """Note a patient whose examples have raised an error."""
        self._found.add(first_row)
        self.cause = f"examples fail ({describe(error)})"

    def add_norms(self, first_rows: Indices, norms: Tensor) -> None:
        """Note the norms of these patients' gradients."""
        self._unread.append(first_rows)
        self._norms.append(norms)
        if len(self._norms) == _READ_AT_ONCE:
            self.count()

    def count(self) -> int:
        """Returns the number of different patients so far."""
        if self._norms:
            self._found.update(np.concatenate(self._unread)[~np.isfinite(self._read(self._norms))])
            self._unread, self._norms = [], []
        return len(self._found)
