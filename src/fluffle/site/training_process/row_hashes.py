"""Gives each example of a site a hash by which it is recognised after the data have changed."""

import hashlib
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import numpy as np

from fluffle.base.global_random import temporary_seed
from fluffle.site.training_process.protocol import Marks, RowMarks
from fluffle.worker.data.alignment import description_of
from fluffle.worker.data.fingerprints import facts_of
from fluffle.worker.data.groups import numbered_groups
from fluffle.worker.data.growing_rows import growing_rows
from fluffle.worker.data.nested_arrays import leaves
from fluffle.worker.tasks.task import Task, examples_of
from fluffle.worker.tasks.torch.task import TorchTask, loaded_part


def marks_of(task: Task, salt: str) -> RowMarks:
    """Returns the marks of the training and the test examples. Raises: the task's errors."""
    training, test = (_marks_of_part(task, part, salt.encode()) for part in ("dataset", "test"))
    are_groups = _has_groups(task)
    held_out = examples_of(task, "test")
    division = description_of(held_out).division
    rows = growing_rows()
    return RowMarks(
        training=training,
        test=test,
        are_groups=are_groups,
        is_stable=are_groups and bool(division.line) and division.stable,
        has_old_sides=bool(division.line and rows and rows.has_old_sides),
        targets=facts_of(held_out.y, held_out.y).fingerprint,
    )


def _has_groups(task: Task) -> bool:
    """Returns whether training and test examples name their groups. Raises: the task's errors."""
    parts = (description_of(examples_of(task, part)) for part in ("dataset", "test"))
    return all(part.groups is not None for part in parts)


def _marks_of_part(task: Task, part: str, key: bytes) -> Marks:
    """Returns a hash of each example's group, or else of its inputs. Raises: the task's errors."""
    examples = examples_of(task, part)
    groups = description_of(examples).groups
    if groups is not None and _has_groups(task):
        names, places = numbered_groups(groups)
        return np.take(_hashes(names.tolist(), key), places)
    items = loaded_part(task, part).items if isinstance(task, TorchTask) else None
    if items is not None:
        return _hashes(_iter_seeded(items), key)
    return _hashes(zip(*map(np.asarray, leaves(examples.x)), strict=True), key)


def _iter_seeded(items: Any) -> Iterator[Any]:
    for index in range(len(items)):
        with temporary_seed(0):  # an item may change at random
            item = items[index]
        yield item


def _hashes(values: Iterable[Any], key: bytes) -> Marks:
    digests = (hashlib.blake2b(_bytes(one), digest_size=8, key=key).digest() for one in values)
    return np.frombuffer(b"".join(digests), np.uint64)


def _bytes(value: Any) -> bytes:
    # The rows of arrays come first, because a table may have millions.
    if type(value) is np.ndarray and value.dtype.kind in "biuf":
        return value.tobytes()
    if isinstance(value, (tuple, list)):
        return b"\0".join(map(_bytes, value))
    if isinstance(value, str | bytes | int | float):
        return str(value).encode(errors="replace")
    if isinstance(value, Mapping):
        return _bytes([*value.values()])
    if hasattr(value, "to_dict"):  # a graph
        return _bytes(value.to_dict())
    array = np.asarray(value.detach().cpu().float() if hasattr(value, "detach") else value)
    if array.dtype.kind in "biuf":
        return array.tobytes()
    return _bytes(array.tolist()) if array.ndim else _bytes(getattr(value, "__dict__", ""))
