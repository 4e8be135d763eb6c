"""Finds columns of a one-hot encoding whose means would reveal a rare category.

The mean of such a column gives the count of its category. The total minus these counts is the
number of examples in all other categories, whether these have a withheld column or no column.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray


@dataclass(frozen=True)
class Category:
    """A column with two different values. A set of examples is an integer, with a bit for each."""

    #: The column's place among all columns.
    place: int
    #: The examples that have the larger value, and those that have any value.
    members: int
    known: int

    @classmethod
    def of(cls, place: int, array: NDArray[np.generic]) -> Category | None:
        """Returns the column as a category; None unless each example has one of two values."""
        if array.size != len(array):
            return None
        values = array.ravel().astype(np.float64)
        is_known = np.isfinite(values)
        different = np.unique(values[is_known])
        if len(different) != 2:
            return None
        return cls(place, _as_set(values == different[1]), _as_set(is_known))


def revealing(shown: Sequence[Category], least: int) -> set[int]:
    """Returns the places of the columns to withhold, so that siblings leave no rest of fewer than
    ``least`` examples. Of each such group of siblings, that is the smallest category.

    shown: categories with ``least`` members or more, in the order of their columns.
    """
    places: set[int] = set()
    for start, first in enumerate(shown):
        if first.place in places:
            continue
        siblings = []
        rest = first.known
        for category in shown[start:]:
            if category.place not in places and category.members & rest == category.members:
                siblings.append(category)
                rest ^= category.members
        if 0 < rest.bit_count() < least:
            places.add(min(siblings, key=lambda one: one.members.bit_count()).place)
    return places


def _as_set(is_member: NDArray[np.bool_]) -> int:
    return int.from_bytes(np.packbits(is_member).tobytes())
