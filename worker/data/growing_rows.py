"""Keeps each row on its side of a split while a site's rows come and go.

The first reading is divided as in a simulation, and the site remembers the result. The side of any
later row follows from its hash alone. So the memory never grows, and a row that returns gets its
old side. A row is its inputs and its target, and equal rows are told apart by their order.
"""

import hashlib
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from operator import add
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from fluffle.schemas.tensors import Array
from fluffle.worker.data.fingerprints import bytes_of
from fluffle.worker.data.splits import Mask, Split

Hashes = NDArray[np.uint64]

#: After so many seconds without a change, a file is finished even without a last line break.
_FINISHED_S = 3600.0


@dataclass
class GrowingRows:
    """What a process knows about earlier readings."""

    #: The hashes of the first rows, for each split and side.
    sides: dict[str, Hashes] = field(default_factory=dict)
    #: Whether the files are known to change.
    have_changed: bool = False
    #: Without ``sides``: the salt of a run's ``SeenExamples``, and its training and test examples.
    seen: tuple[str, Hashes, Hashes] | None = None
    #: The sides of the splits that this process has made for the first time.
    new_sides: dict[str, Hashes] = field(default_factory=dict)
    #: For each file, how many rows were left out because a cell cannot be read.
    bad_rows: dict[str, int] = field(default_factory=dict)
    _are_old: set[bool] = field(default_factory=set)

    @property
    def was_read_before(self) -> bool:
        """Whether the task has once understood its files, so that a bad cell is an accident."""
        return self.have_changed or bool(self.sides)

    @property
    def has_old_sides(self) -> bool:
        """Whether all rows of this process's splits certainly have their earlier sides."""
        return self._are_old == {True}

    def held_out(self, x: Array, y: Array, split: Split, chosen: Mask, is_as_read: bool) -> Mask:
        """Returns which rows are held out. chosen: the choice of a first reading.

        is_as_read: False if the task may have changed all rows, as by scaling with their mean.
        """
        x, y = np.asarray(x), np.asarray(y)
        # Whole numbers get another type when the first fraction comes.
        y = y.astype(np.float64) if y.dtype.kind in "biuf" else y
        # A part of a split has only high lots or only low ones, so it needs new lots.
        salt = f"{split.seed} {split.used_seeds}"
        rows = distinct_hashes(map(add, _rows(x), _rows(y), strict=True), salt)
        about = f"{salt} {split.test} {split.fold} {split.folds} {split.stratify} {x.shape[1:]}"
        name = hashlib.sha256(about.encode()).hexdigest()[:16]
        names = f"sides/{name}-training", f"sides/{name}-test"
        self._are_old.add(is_as_read and names[0] in self.sides)
        if names[0] in self.sides:
            by_lot = split.by_lot((rows >> np.uint64(16)) / 2**48)
            return _as_before(by_lot, rows, *(self.sides[one] for one in names))
        if self.seen is not None and len(self.seen[1]):
            key, *sides = self.seen
            marks = _hashes(_rows(x), key)
            chosen = _as_before(chosen, marks, *sides)
        # dataset() and test() may each read the file, and a row may come between them.
        before = [self.new_sides.get(one, rows[:0]) for one in names]
        chosen = _as_before(chosen, rows, *before)
        for one, known, side in zip(names, before, (~chosen, chosen), strict=True):
            self.new_sides[one] = np.union1d(known, rows[side])
        return chosen

    def take_new_sides(self) -> dict[str, Hashes]:
        """Returns the sides that the site has yet to store. From now on, they hold here, too."""
        new, self.new_sides = self.new_sides, {}
        self.sides |= new
        return new


_GROWING: ContextVar[GrowingRows | None] = ContextVar("growing", default=None)


@contextmanager
def growing(rows: GrowingRows | None) -> Iterator[None]:
    """Inside this context, readers and splits expect that the files change. None: they do not."""
    token = _GROWING.set(rows)
    try:
        yield
    finally:
        _GROWING.reset(token)


def growing_rows() -> GrowingRows | None:
    """Returns the argument of ``growing``."""
    return _GROWING.get()


def may_grow(file: Path) -> bool:
    """Returns whether a program may still be writing this file's last line."""
    rows = _GROWING.get()
    if rows is None:
        return False
    return rows.have_changed or time.time() - file.stat().st_mtime < _FINISHED_S


def distinct_hashes(rows: Iterable[bytes], salt: str = "") -> Hashes:
    """Returns a hash of each row together with the number of equal rows before it."""
    counts: dict[int, int] = {}

    def numbered() -> Iterator[bytes]:
        for first in _hashes(rows, "").tolist():
            counts[first] = count = counts.get(first, 0) + 1
            yield f"{salt} {first} {count}".encode()

    return _hashes(numbered(), "")


def _hashes(rows: Iterable[bytes], key: str) -> Hashes:
    digests = (hashlib.blake2b(row, digest_size=8, key=key.encode()).digest() for row in rows)
    return np.frombuffer(b"".join(digests), np.uint64)


def _rows(array: Array) -> Iterator[bytes]:
    if array.dtype.kind not in "OSTU":
        return map(np.ndarray.tobytes, array[:, None])
    # The width of an array of words is that of its longest one.
    return (bytes(bytes_of(row.astype(object))) for row in array[:, None])


def _as_before(chosen: Mask, rows: Hashes, training: Hashes, test: Hashes) -> Mask:
    """Returns the choice, but a row that was on only one side stays there."""
    was_trained, was_held_out = np.isin(rows, training), np.isin(rows, test)
    return np.where(was_trained == was_held_out, chosen, was_held_out)
