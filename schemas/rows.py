"""Updates that stay on the GPU that has trained them.

In a simulation, the aggregator needs little of an update: its length, a sample of its values, and
its part in a weighted sum. So the trained tensors of an update stay on the GPU as one flat *row*,
and only the sum is copied to the host. Each row owns its memory, because a strategy may remember
one update for much longer than the others of its round.

Among an update's tensors, a ``RowArray`` takes the place of each array. Code that knows rows asks
``row_of``. Any other code gets the values as soon as it reads one, and the row then leaves the GPU.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from itertools import accumulate, pairwise
from typing import Any, Protocol, cast

import numpy as np
from numpy.typing import NDArray

from fluffle.schemas.tensors import DTYPES, Array, Tensors

#: A sample has about this many values, but at least ``_MIN_VALUES`` of each tensor.
WATCHED_VALUES = 1024
_MIN_VALUES = 4
#: A prime. Its multiples reach all rows and columns of a tensor, whatever the tensor's shape is.
_STRIDE = 2_147_483_647


class Device(Protocol):
    """What an engine does with the flat float32 vectors on its device."""

    def to_host(self, values: Any) -> Array:
        """Returns a vector's values."""
        ...

    def weighted_sum(
        self, start: NDArray[np.float64] | None, terms: Sequence[tuple[float, Any]]
    ) -> NDArray[np.float64]:
        """Returns ``start``, or else 0, plus each vector times its weight, in float64 and in this
        order. A vector may be an array of the host.
        """
        ...


class RowLayout:
    """Where a row has each tensor, and which of its values are watched."""

    def __init__(self, shapes: Mapping[str, tuple[int, ...]]) -> None:
        self.shapes = shapes
        sizes = {name: math.prod(shape) for name, shape in shapes.items()}
        bounds = pairwise(accumulate(sizes.values(), initial=0))
        self.parts = {name: slice(*pair) for name, pair in zip(shapes, bounds, strict=True)}
        self.size = sum(sizes.values())
        found = watched(sizes)
        #: The places of the sample in a row, and the factor of each.
        self.places = np.concatenate([at + self.parts[name].start for name, at, _ in found])
        self.factors = np.concatenate([np.full(at.size, factor) for _, at, factor in found])

    def joined(self, tensors: Mapping[str, Array]) -> Array:
        """Returns a row with these tensors."""
        return np.concatenate([np.ravel(tensors[name]) for name in self.shapes])

    def split(self, flat: Array) -> Tensors:
        """Reverses ``joined``. The tensors share the row's memory."""
        return {name: flat[self.parts[name]].reshape(shape) for name, shape in self.shapes.items()}


@dataclass(eq=False, slots=True, weakref_slot=True)
class Row:
    """The trainable tensors of one update: a delta, or the trained weights."""

    device: Device
    layout: RowLayout
    #: A vector of the device, until somebody reads a value.
    values: Any
    #: The squared L2 norm of the change that the training has made. It is finite.
    square: float
    #: The values at the layout's ``places``.
    watched: Array
    #: The weights from which the client has trained. None if the row is a delta.
    base: Tensors | None

    @property
    def sample(self) -> NDArray[np.float64]:
        """The watched values, each times its factor."""
        sample: NDArray[np.float64] = self.watched.astype(np.float64) * self.layout.factors
        return sample

    def arrays(self) -> Tensors:
        """Returns what stands for each tensor."""
        return {name: cast(Array, RowArray(self, name)) for name in self.layout.shapes}

    def on_host(self) -> Array:
        """Returns the values. The device then no longer has them."""
        if not isinstance(self.values, np.ndarray):
            self.values = self.device.to_host(self.values)
            self.values.flags.writeable = False
        return self.values


class RowArray:
    """Stands for a read-only array of a row. Its shape and size are known without a copy."""

    __slots__ = ("name", "nbytes", "row", "shape", "size")

    dtype = DTYPES["float32"]
    flags = np.frombuffer(b"", dtype).flags

    def __init__(self, row: Row, name: str) -> None:
        self.row = row
        self.name = name
        self.shape = row.layout.shapes[name]
        self.size = math.prod(self.shape)
        self.nbytes = self.size * self.dtype.itemsize

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> Array:
        values = self.row.on_host()[self.row.layout.parts[self.name]]
        return np.array(values.reshape(self.shape), dtype, copy=copy)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):  # NumPy and ``copy`` look for their protocols
            raise AttributeError(name)
        return getattr(self.__array__(), name)


def row_of(tensors: Mapping[str, object]) -> Row | None:
    """Returns the row that has exactly the trainable ones of these tensors, or None."""
    row = None
    count = 0
    for name, array in tensors.items():
        if name.startswith("trainable/"):
            if not isinstance(array, RowArray) or array.name != name:
                return None
            row = row or array.row
            count += array.row is row
    return row if row and count == len(row.layout.shapes) else None


def sum_on_device(terms: Sequence[tuple[float, Tensors]], start: Tensors) -> Tensors:
    """Returns the weighted sums of the updates' trainable tensors, added to those in ``start``,
    which may be empty. The result is empty if no update is on a device.
    """
    rows = [row_of(tensors) for _, tensors in terms]
    first = next((row for row in rows if row and not isinstance(row.values, np.ndarray)), None)
    if first is None:
        return {}
    layout = first.layout
    vectors = [
        (weight, row.values if row else layout.joined(tensors))
        for (weight, tensors), row in zip(terms, rows, strict=True)
    ]
    return layout.split(first.device.weighted_sum(layout.joined(start) if start else None, vectors))


def watched(sizes: Mapping[str, int]) -> list[tuple[str, NDArray[np.int64], float]]:
    """Chooses a sample of tensors with these sizes. Returns the name of each tensor, the places of
    its values, and the factor with which they count in proportion to the tensor's size.
    """
    names = sorted(name for name, size in sizes.items() if size)
    most = max(_MIN_VALUES, WATCHED_VALUES // max(1, len(names)))
    return [(name, *_places(sizes[name], most)) for name in names]


@lru_cache(maxsize=1024)
def _places(size: int, most: int) -> tuple[NDArray[np.int64], float]:
    places = np.arange(min(size, most), dtype=np.int64) * _STRIDE % size
    return places, math.sqrt(size / places.size)
