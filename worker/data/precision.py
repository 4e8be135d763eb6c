"""Converts numbers to float32 only if this keeps their whole part, as codes and times need."""

from typing import Any

import numpy as np
from numpy.typing import NDArray

#: Up to this size, float32 has every whole number. And up to this one, float64 has.
EXACT_IN_FLOAT32 = 2**24
_EXACT_IN_FLOAT64 = 2**53


def to_float32(array: NDArray[Any]) -> NDArray[np.float32]:
    """Converts to float32. Numbers that are too large become infinite, and are refused later."""
    with np.errstate(over="ignore"):
        return array.astype(np.float32)


def narrowed(array: NDArray[Any]) -> NDArray[Any]:
    """Returns float32, or float64 if a number needs it. The other numbers are rounded even then, so
    that no cell depends on another one.
    """
    rounded = to_float32(array)
    size = np.abs(rounded)
    needs_more = (size >= EXACT_IN_FLOAT32) & (size <= _EXACT_IN_FLOAT64)
    if not needs_more.any() or np.array_equal(rounded[needs_more], array[needs_more]):
        return rounded
    return np.where(needs_more, array.astype(np.float64), rounded)
