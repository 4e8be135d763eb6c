"""Measures the length (L2 norm) of updates.

Each group of an update's tensors has its own length. If clients send deltas, the length is measured
over the deltas. If clients send weights, the length is measured over the differences between the
update's values and the model's values.
"""

from math import isfinite, sqrt
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fluffle.aggregator.strategies.arithmetic.summation import squared_norm
from fluffle.schemas import Tensors
from fluffle.schemas.rows import row_of
from fluffle.schemas.tensors import Array, is_bounded, is_float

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
    squares: dict[str, float] = {}
    row = row_of(tensors)
    if row and all(row.base is None or row.base[key] is model.get(key) for key in row.layout.parts):
        squares["trainable"] = row.square
        tensors = {key: array for key, array in tensors.items() if key not in row.layout.parts}
    with np.errstate(all="ignore"):  # if a value is not finite, the length is not finite
        for key, array in tensors.items():
            if is_float(array):
                group = key.partition("/")[0]
                base = None if _is_delta(key, sends) else model.get(key)
                if base is not None and base.shape != array.shape:
                    base = None  # a strategy and its clients may use one name for different extras
                squares[group] = squares.get(group, 0.0) + _squared(array, base)
    return {group: sqrt(total) for group, total in squares.items()}


def measured(tensors: Tensors, model: Tensors, sends: str) -> TensorsWithNorms | None:
    """Returns an update's tensors with their lengths; None if a value is not finite."""
    norms = norms_of(tensors, model, sends)
    return TensorsWithNorms(tensors, norms, model, sends) if isfinite(sum(norms.values())) else None


def _is_delta(key: str, sends: str) -> bool:
    return sends == "delta" and key.startswith("trainable/")


def _squared(values: Array, base: Array | None) -> float:
    """Returns the result of ``squared_norm`` with about seven correct digits, in half the time.
    Seven digits are enough for a comparison with a limit.
    """
    if values.dtype.type is not np.float32 or not (base is None or base.dtype.type is np.float32):
        return squared_norm(values, base)
    flat: NDArray[Any] = values.ravel()
    other: NDArray[Any] | None = None if base is None else base.ravel()
    total = 0.0
    while flat.size >= _BLOCK:
        count = min(_AT_ONCE, flat.size - flat.size % _BLOCK)
        numbers = flat[:count] if other is None else flat[:count] - other[:count]
        rows = numbers.reshape(-1, 1, _BLOCK)
        for square in (rows @ rows.transpose(0, 2, 1)).reshape(-1).tolist():
            total += square  # sum() would round differently
        flat, other = flat[count:], None if other is None else other[count:]
    rest = flat if other is None else flat - other
    total += float(rest.dot(rest))
    # The square can overflow float32 although the length itself is valid.
    return total if isfinite(total) else squared_norm(values, base)


def model_norm(model: Tensors) -> float:
    """Returns the length of a model's weights."""
    return sqrt(sum([_squared(array, None) for array in model.values() if is_float(array)]))
