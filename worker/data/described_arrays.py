"""Arrays that carry their description, so that ``(data.x, data.y)`` says as much as ``data``.

They are plain arrays of NumPy, because a subclass would pass its description on to ``x / 255``, and
some libraries refuse it. The description hangs on their memory, to which every view leads through
``base``. Copies and computed arrays have none.
"""

from dataclasses import replace
from typing import Any

import numpy as np

from fluffle.worker.data.description import Description

#: The kinds of dtypes that NumPy's array interface can state.
_KINDS = "biufcUSOmM"


class _DescribedMemory:
    """Lends an array's memory to a new array, as NumPy's ``as_strided`` does."""

    def __init__(self, array: np.ndarray[Any, Any], description: Description) -> None:
        self.__array_interface__ = array.__array_interface__
        self.base = array
        self.description = description


def described(array: Any, description: Description) -> Any:
    """Returns a view with this description. Other things than plain arrays stay as they are."""
    is_plain = type(array) in (np.ndarray, np.memmap)
    if not is_plain or array.dtype.kind not in _KINDS or array.dtype.isbuiltin == 2:
        return array
    old = array.base
    if isinstance(old, _DescribedMemory) and old.__array_interface__ == array.__array_interface__:
        array = old.base  # the old description must not stay in memory
    return np.asarray(_DescribedMemory(array, description))


def described_pair(x: Any, y: Any, description: Description) -> tuple[Any, Any]:
    """Returns inputs and targets that each carry their share of the description."""
    has_groups = description.groups is not None
    if description.line or description.columns or has_groups or description.division.line:
        x = described(x, replace(description, classes=None))
    if description.line or description.classes or description.targets or has_groups:
        of_targets = Description(
            line=description.line,
            has_doubts=description.has_doubts,
            reading=description.reading,
            columns=description.targets,
            columns_are_listed=description.targets_are_listed,
            classes=description.classes,
            missing=description.missing,
            groups=description.groups,
            division=description.division,
        )
        y = described(y, of_targets)
    return x, y


def named_owners(owners: Any, clients: tuple[str, ...]) -> Any:
    """Returns the owners' numbers, which now carry their names."""
    return described(owners, Description(clients=clients)) if clients else owners


def is_described(array: Any) -> bool:
    """Returns whether the array, or one of which it is a view, has a description."""
    return isinstance(array, np.ndarray) and _memory_of(array) is not None


def description_in(array: Any) -> Description:
    """Returns what is known about one array. ``columns`` are its own, also for targets."""
    if (memory := _memory_of(array)) is None:
        return Description()
    found = memory.description
    if array.shape[-1:] != (len(found.columns),) or array.strides[-1] < 0:
        found = replace(found, columns=())
    has_all_rows = found.groups is not None and array.shape[:1] == found.groups.shape
    return (
        found if has_all_rows and array.strides[0] > 0 else replace(found, groups=None, times=None)
    )


def reduced_array(array: Any) -> tuple[Any, ...]:
    """Returns how to pickle an array with its description, which NumPy's own pickle leaves out."""
    return described, (np.lib.stride_tricks.as_strided(array), description_in(array))


def owner_of(array: Any) -> Any:
    """Returns the array that owns the memory, because views come from the same file."""
    kinds = (np.ndarray, _DescribedMemory)
    while isinstance(array, kinds) and isinstance(array.base, kinds):
        array = array.base
    return array


def _memory_of(array: Any) -> _DescribedMemory | None:
    while isinstance(array, np.ndarray):
        array = array.base
    return array if isinstance(array, _DescribedMemory) else None
