"""Arithmetic for all strategies: float64 sums that are updated in place, and casts to the model's
dtypes.

``total += weight * values`` would create a temporary float64 array for each update, or round the
product to float32. Here, the product is computed in float64 and in small blocks, so it is exact and
needs no copy of the update.
"""

from collections.abc import Iterator, Sequence
from typing import Any, cast

import numpy as np
from numpy.typing import NDArray

from fluffle.aggregator.strategies.arithmetic.threads import map_in_threads
from fluffle.schemas.tensors import Array, is_float

Sum = NDArray[np.float64]

#: The number of values in a block. A block has 256 KiB of float64, which fits into any second-level
#: cache.
_BLOCK = 2**15
#: The number of values in a block when an update is added: 2 MiB of float64. The speed of the
#: memory limits this operation, and memory is faster with long blocks. With blocks of cache size,
#: the operation takes 1.4 times as long.
LONG_BLOCK = 2**18


def blocks(size: int, length: int = _BLOCK) -> Iterator[slice]:
    """Returns consecutive slices of ``length`` numbers. The last slice may be shorter."""
    for start in range(0, size, length):
        yield slice(start, min(start + length, size))


def add_scaled(total: Sum, weight: float, values: Array) -> None:
    """Add the values, multiplied by ``weight``, to the array ``total`` in place. ``values`` may
    be read-only, and may have any number dtype.
    """
    add_all_scaled(total, [(weight, values)])


def add_all_scaled(total: Sum, rows: Sequence[tuple[float, Array]]) -> None:
    """Add several arrays, each multiplied by its weight, in this order. The result is the same as
    with one call of ``add_scaled`` for each array, because the arrays are added in the same order.
    """
    add_to_each([(total, rows)])


def add_to_each(sums: Sequence[tuple[Sum, Sequence[tuple[float, Array]]]]) -> None:
    """As ``add_all_scaled`` for each of these totals with its rows."""
    work = []
    for total, rows in sums:
        assert total.flags.c_contiguous  # otherwise, reshape makes a copy, and the sum is lost
        flat = [(weight, values.reshape(-1)) for weight, values in rows]
        work += [(total.reshape(-1), flat, part) for part in blocks(total.size, LONG_BLOCK)]
    sizes = [part.stop - part.start for _, _, part in work]
    times = max((len(rows) for _, rows in sums), default=0)
    map_in_threads(lambda block: _add_block(*block), work, sizes, times)


def _add_block(total: Sum, rows: Sequence[tuple[float, Array]], part: slice) -> None:
    sums = total[part]
    product = np.empty_like(sums)
    for weight, source in rows:
        np.copyto(product, source[part])  # faster than a product with a conversion
        if weight != 1:
            product *= weight
        sums += product


def squared_norm(values: Array, base: Array | None = None) -> float:
    """Returns the sum of squares of the values, or of their differences from ``base``.

    The function adds in float64 and in blocks. So the sum needs no copy of the array, and is the
    same every time.
    """
    flat: NDArray[Any] = values.reshape(-1)
    other: NDArray[Any] | None = None if base is None else base.reshape(-1)
    total = 0.0
    for part in blocks(flat.size, LONG_BLOCK):
        squares = flat[part].astype(np.float64)
        if other is not None:
            squares -= other[part]
        squares *= squares
        for block in blocks(squares.size):  # a stored run replays only with these roundings
            total += float(np.add.reduce(squares[block]))
    return total


def writable(array: Array) -> Sum:
    """Returns the array. If the array is read-only, as in a checkpoint, returns a copy."""
    if array.dtype == np.float64 and array.flags.writeable and array.flags.c_contiguous:
        return cast(Sum, array)
    return np.array(array, np.float64, order="C")


def cast_like(values: Sum, like: Array) -> Array:
    """Cast ``values`` to the dtype and shape of ``like``; integers are rounded."""
    if not is_float(like):
        values = np.rint(values)
    return np.asarray(values, np.float64).astype(like.dtype).reshape(like.shape)
