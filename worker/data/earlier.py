"""What programs of releases up to 0.4.0 rely on if they take a reader's result apart.

They pass ``(data.x, data.y)`` and still get their classes and columns matched, so a description is
also found by the identity of an array. And they read ``test.csv`` without ``like=`` and get the
numbers of ``train.csv``, so classes are also found by the name of a file.
"""

from __future__ import annotations

import weakref
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

from fluffle.worker.aliases import Nested
from fluffle.worker.data.description import Description
from fluffle.worker.data.spellings import PART, ClassOrder, in_class_order
from fluffle.worker.data.structure import leaves

#: The classes of each training file, by its path without ``PART`` and by its target.
_of_training: dict[tuple[str, str], tuple[str, ...]] = {}
#: By the id of the array that owns the memory, for as long as this array exists.
_of_array: dict[int, Description] = {}


def remember(description: Description, x: Any = None, y: Any = None, owners: Any = None) -> None:
    """Let each of these arrays, and its views, lead to its share of the description."""
    of_targets = Description(
        line=description.line,
        has_doubts=description.has_doubts,
        columns=description.targets,
        columns_are_listed=description.targets_are_listed,
        classes=description.classes,
        missing=description.missing,
        groups=description.groups,
        division=description.division,
    )
    has_groups = description.groups is not None
    if description.line or description.columns or has_groups or description.division.line:
        _remember(x, replace(description, classes=None))
    if description.line or description.classes or description.targets or has_groups:
        _remember(y, of_targets)
    if description.clients:
        _remember(owners, Description(clients=description.clients))


def _remember(array: Any, description: Description) -> None:
    array = owner_of(array)
    if isinstance(array, np.ndarray):
        if id(array) not in _of_array:
            weakref.finalize(array, _of_array.pop, id(array), None).atexit = False
        _of_array[id(array)] = description


def of_array(array: Any) -> Description:
    """Returns what is known about one array. ``columns`` are its own, also for targets."""
    owner = owner_of(array)
    found = _of_array.get(id(owner))
    if found is None:
        return Description()
    if array.shape[-1:] != (len(found.columns),) or array.strides[-1] < 0:
        found = replace(found, columns=())
    has_all_rows = found.groups is not None and array.shape[:1] == found.groups.shape
    return found if has_all_rows and array.strides[0] > 0 else replace(found, groups=None)


def of_arrays(x: Nested, y: Nested) -> Description:
    """Returns the description of a plain pair."""
    targets = of_array(y)
    each = [of_array(array) for array in (*leaves(y), *leaves(x))]
    read = next((one for one in each if one.line), targets)
    return replace(
        of_array(x),
        line=read.line,
        has_doubts=read.has_doubts,
        missing=read.missing,
        targets=targets.columns,
        targets_are_listed=targets.columns_are_listed,
        classes=targets.classes,
        clients=(),
        groups=next((one.groups for one in each if one.groups is not None), None),
        division=next((one.division for one in each if one.division.line), read.division),
    )


def owner_of(array: Any) -> Any:
    """Returns the array that owns the memory, because views come from the same file."""
    while isinstance(array, np.ndarray) and isinstance(array.base, np.ndarray):
        array = array.base
    return array


def classes_as_in_training(
    names: set[str], source: str, target: str, order: ClassOrder
) -> tuple[str, ...]:
    """Returns the classes in order. In a test file, the classes of the training file come first."""
    path = str(Path(source).absolute())
    parts = PART.findall(path)
    if not parts:
        return in_class_order(names, order)
    pair = (PART.sub("", path), target)
    if parts[-1].lower().startswith("train"):
        _of_training[pair] = in_class_order(names, order)
    known = _of_training.get(pair, ())
    return (*known, *in_class_order(names.difference(known), order))
