"""Finds the patients whom DP-SGD protects, and draws samples of them."""

from collections.abc import Iterator
from hashlib import blake2b

import numpy as np
from numpy.typing import NDArray

from fluffle.schemas import UserError
from fluffle.schemas.tables.columns import group_of
from fluffle.worker.data.alignment import description_of
from fluffle.worker.data.nested_arrays import Examples, count_examples, leaves
from fluffle.worker.data.readings import Readings
from fluffle.worker.tasks.per_client_metrics import Indices
from fluffle.worker.tasks.registry import TASKS
from fluffle.worker.tasks.task import Task, examples_of, read_for
from fluffle.worker.training.interface import PrivacyUnit

#: What had been read for the examples that were refused. A notebook's cell that is run again may
#: make a new task of the same examples, without reading anything.
_REFUSED: dict[bytes, Readings] = {}
_HASHED_ROWS = 64


def privacy_unit(task: Task) -> PrivacyUnit:
    """Returns what a patient is in this task's training examples.

    Raises: UserError if the examples have lost their groups, or if one patient can change which
    others are among them; the task's errors.
    """
    if type(task) in TASKS.values():
        return "row"
    examples = examples_of(task, "dataset")
    about = description_of(examples)
    count = count_examples(examples.y)
    has_groups = about.groups is not None and len(about.groups) == count
    readings = task._fluffle_readings
    read = read_for(task)
    if _REFUSED and not (read.widths or has_groups):
        read = _REFUSED.get(_fingerprint(examples), read)
        readings.before.append(read)
    # The task may have made new arrays, which have no description.
    is_of_split = not about.division.line and count in read.dependent_splits
    if is_of_split or about.division.depends_on_others:
        _REFUSED[_fingerprint(examples)] = read
        raise UserError(
            "[dp_sgd]: in this split, one more patient would move others between training and "
            "test. Split by groups, without stable=False or times, or give the test examples their "
            "own file."
        )
    if has_groups:
        return "group"
    had_groups = about.groups is not None or read.grouped or count in (readings.grouped_sizes or ())
    if had_groups or group_of(task._fluffle.columns or ()):
        _REFUSED[_fingerprint(examples)] = read
        raise UserError(
            "[dp_sgd]: data with groups were read, but the examples of dataset() have none. Return "
            "dataclasses.replace(train, x=…, y=…), or give groups= to ClientData or to the task."
        )
    return "row"


def _fingerprint(examples: Examples) -> bytes:
    """Returns a hash of the examples' shapes and first rows."""
    found = blake2b()
    for array in (*leaves(examples.x), *leaves(examples.y)):
        found.update(repr(getattr(array, "shape", None)).encode())
        if isinstance(array, np.ndarray) and array.ndim and not array.dtype.hasobject:
            found.update(array[:_HASHED_ROWS].tobytes())
    return found.digest()


class Patients:
    """The patients of a client, or of a micro batch."""

    def __init__(self, rows: Indices, counts: NDArray[np.intp]) -> None:
        """rows: those of one patient after the other. counts: how many each patient has."""
        self.rows, self.counts = rows, counts
        self._starts = counts.cumsum() - counts

    @staticmethod
    def of(rows: Indices, numbers: Indices) -> Patients:
        """rows: a client's examples. numbers: the patient of each example of the task."""
        # NumPy sorts single numbers ten times as fast as it finds a stable order.
        keys = np.sort(numbers[rows].astype(np.int64) * len(rows) + np.arange(len(rows)))
        owners, order = np.divmod(keys, len(rows))
        return Patients(rows[order], np.unique(owners, return_counts=True)[1])

    def __len__(self) -> int:
        return len(self.counts)

    @property
    def first_rows(self) -> Indices:
        """One row of each patient."""
        return np.asarray(self.rows[self._starts])

    def at(self, places: NDArray[np.intp] | list[int]) -> Patients:
        """Returns these patients, in this order."""
        counts = self.counts[places]
        shifts = self._starts[places] - (counts.cumsum() - counts)
        return Patients(self.rows[shifts.repeat(counts) + np.arange(counts.sum())], counts)

    def sample(self, rate: float, rng: np.random.Generator, size: int) -> Iterator[Patients]:
        """Yields a Poisson sample, in micro batches. A micro batch has at most ``size`` rows, or
        else a single patient.
        """
        drawn = np.flatnonzero(rng.random(len(self)) < rate)
        while len(drawn):
            fitting = max(1, np.count_nonzero(self.counts[drawn[:size]].cumsum() <= size))
            batch, drawn = drawn[:fitting], drawn[fitting:]
            # Ghost clipping treats neighbours of one size together.
            yield self.at(batch[self.counts[batch].argsort(kind="stable")])
