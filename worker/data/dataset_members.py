"""Finds the data sets behind PyTorch's ``Subset`` and ``ConcatDataset``, and reads no item."""

from collections.abc import Iterator
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from fluffle.base.global_random import has_torch


class Member(NamedTuple):
    """A data set, the indices of the items that it gives, and their places in the whole."""

    name: str
    data: Any
    indices: NDArray[Any]
    places: NDArray[Any]


def members_of(data: Any, name: str) -> Iterator[Member]:
    """Yields the data sets that give items. A class with its own ``__getitem__`` is not opened."""
    if has_torch() and hasattr(data, "__len__"):
        positions = np.arange(len(data))
        yield from _members(data, name, positions, positions)


def _members(data: Any, name: str, indices: NDArray[Any], places: NDArray[Any]) -> Iterator[Member]:
    from torch.utils.data import ConcatDataset, Subset

    if not len(indices):
        return
    getter = getattr(type(data), "__getitem__", None)
    chosen = np.asarray(data.indices if getter is Subset.__getitem__ else None)
    if chosen.ndim == 1 and chosen.dtype.kind in "iu" and hasattr(data.dataset, "__len__"):
        inner = chosen[indices].astype(np.int64)
        yield from _members(data.dataset, name, inner + (inner < 0) * len(data.dataset), places)
    elif getter is ConcatDataset.__getitem__:
        order = np.argsort(indices, kind="stable")
        starts = np.array([0, *data.cumulative_sizes])
        ends = np.searchsorted(indices[order], starts)
        for k in np.flatnonzero(np.diff(ends)).tolist():
            own = order[ends[k] : ends[k + 1]]
            within = indices[own] - starts[k]
            yield from _members(data.datasets[k], f"{name}.datasets[{k}]", within, places[own])
    else:
        yield Member(name, data, indices, places)
