"""Measures the length (L2 norm) of updates.

Each group of an update's tensors has its own length. If clients send deltas, the length is measured
over the deltas. If clients send weights, the length is measured over the differences between the
update's values and the model's values.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from math import isfinite, sqrt
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fluffle.aggregator.strategies.arithmetic.summation import squared_norm
from fluffle.schemas import Tensors
from fluffle.schemas.tensors import Array, is_bounded, is_float, spec

#: The number of values in one dot product. BLAS splits longer products among threads, and this
#: would change the sum.
_BLOCK = 8192
#: The number of values in one call of NumPy. These values need 1 MiB, so temporary arrays stay
#: small.
_AT_ONCE = 32 * _BLOCK


class TensorsWithNorms(dict[str, Array]):
    """An update's tensors with their lengths (L2 norms), measured by the thread that trained the
    client.

    Only this process can make such an object. The tensors of a decoded message are a plain dict
    without lengths, so no sender can send a false length.
    """

    def __init__(
        self, tensors: Tensors, norms: dict[str, float], model: Tensors, sends: str
    ) -> None:
        super().__init__(tensors)
        self._norms = norms
        self._sends = sends
        #: The model's tensors on which the lengths depend.
        self._bases = [(key, model.get(key)) for key in self if not _is_delta(key, sends)]

    def norms(self, model: Tensors, sends: str) -> dict[str, float] | None:
        """Returns the same lengths as ``norms_of``. Returns None if the stored lengths belong to
        another model.
        """
        for key, base in self._bases:
            if model.get(key) is not base:
                return None
        return self._norms if sends == self._sends else None


def all_finite(tensors: Tensors) -> bool:
    """Returns whether all values are finite and within ±``LIMIT``."""
    return all(is_bounded(array) for array in tensors.values() if is_float(array))


def norms_of(tensors: Tensors, model: Tensors, sends: str) -> dict[str, float]:
    """Returns the length (L2 norm) of each group of tensors in an update. ``sends``: whether
    clients send "delta" or "weights".
    """
    if isinstance(tensors, TensorsWithNorms) and (known := tensors.norms(model, sends)) is not None:
        return known
    return _norms_of_block([tensors], model, sends)[0]


def measure_batch(
    updates: Sequence[Tensors], model: Tensors, sends: str
) -> list[TensorsWithNorms | None]:
    """Measure updates that were trained together. Their lengths are the same as by ``norms_of``,
    bit for bit. If an update has a value that is not finite, its result is None.
    """
    if all(one == other for one, other in pairwise(map(spec, updates))):
        lengths = _norms_of_block(updates, model, sends) if updates else []
    else:
        lengths = [norms_of(tensors, model, sends) for tensors in updates]
    return [
        TensorsWithNorms(tensors, norms, model, sends) if isfinite(sum(norms.values())) else None
        for tensors, norms in zip(updates, lengths, strict=True)
    ]


def _norms_of_block(block: Sequence[Tensors], model: Tensors, sends: str) -> list[dict[str, float]]:
    """Returns the lengths of updates whose tensors have the same names, dtypes and shapes."""
    squares: list[dict[str, float]] = [{} for _ in block]
    with np.errstate(all="ignore"):  # if a value is not finite, the length is not finite
        for key, array in block[0].items():
            if is_float(array):
                group = key.split("/")[0]
                base = None if _is_delta(key, sends) else model.get(key)
                found = _all_squared([tensors[key] for tensors in block], base)
                for sums, square in zip(squares, found, strict=True):
                    sums[group] = sums.get(group, 0.0) + square
    return [{group: sqrt(total) for group, total in sums.items()} for sums in squares]


def _all_squared(arrays: Sequence[Array], base: Array | None) -> list[float]:
    """Returns ``_squared`` of each array. Small arrays need only three calls of NumPy together."""
    first = arrays[0]
    if len(arrays) > 1 and _are_single(first, base) and 0 < first.size < _BLOCK:
        rows: NDArray[Any] = np.array(arrays).reshape(len(arrays), 1, -1)
        if base is not None:
            rows -= base.reshape(-1)
        found: list[float] = (rows @ rows.transpose(0, 2, 1)).reshape(-1).tolist()
        if isfinite(sum(found)):
            return found
    return [_squared(array, base) for array in arrays]


def _are_single(values: Array, base: Array | None) -> bool:
    return values.dtype.type is np.float32 and (base is None or base.dtype.type is np.float32)


def _is_delta(key: str, sends: str) -> bool:
    return sends == "delta" and key.startswith("trainable/")


def _squared(values: Array, base: Array | None) -> float:
    """Returns the result of ``squared_norm`` with about seven correct digits, in half the time.
    Seven digits are enough for a comparison with a limit.
    """
    if not _are_single(values, base):
        return squared_norm(values, base)
    flat: NDArray[Any] = values.ravel()
    other: NDArray[Any] | None = None if base is None else base.ravel()
    total = 0.0
    for start in range(0, flat.size, _AT_ONCE):
        part = slice(start, start + _AT_ONCE)
        numbers = flat[part] if other is None else flat[part] - other[part]
        whole = numbers.size - numbers.size % _BLOCK
        if whole:
            rows = numbers[:whole].reshape(-1, 1, _BLOCK)
            for square in (rows @ rows.transpose(0, 2, 1)).reshape(-1).tolist():
                total += square  # since Python 3.12, sum() rounds differently
            numbers = numbers[whole:]
        total += float(numbers.dot(numbers))
    # The square can overflow float32 although the length itself is valid.
    return total if isfinite(total) else squared_norm(values, base)


def model_norm(model: Tensors) -> float:
    """Returns the length of a model's weights."""
    return sqrt(sum([_squared(array, None) for array in model.values() if is_float(array)]))
