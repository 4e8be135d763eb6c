"""Computes order statistics, such as the median, over a few long rows of numbers. Uses sorting
networks on blocks that fit into the cache.

``np.median`` sorts every column separately. A sorting network works on whole rows, and each
comparator computes the minimum and maximum of two rows with vector instructions. Batcher, Sorting
Networks and Their Applications, AFIPS 1968 (odd-even merge sort). Comparators that do not affect
the wanted statistics are left out.
"""

from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fluffle.schemas.tensors import Array

#: The number of values in the scratch memory for all rows together (1 MiB of float32), and the
#: smallest and the largest length of a row.
_SCRATCH = 2**18
_SHORTEST = 2**12
_LONGEST = 2**14


def block_length(rows: int) -> int:
    """Returns how many columns a ``Sorter`` should receive at once."""
    return min(_LONGEST, max(_SHORTEST, _SCRATCH // rows))


class Sorter:
    """Sorts many columns at once. Each column has ``rows`` numbers. Computes only the values whose
    ranks are in ``wanted``, such as the middle value.
    """

    def __init__(self, rows: int, wanted: Iterable[int]) -> None:
        self._network = _pruned(rows, frozenset(wanted))
        self._rows = rows
        self._scratch: dict[np.dtype[Any], NDArray[Any]] = {}

    def __call__(self, rows: Sequence[Array]) -> list[NDArray[Any]]:
        """Sort the columns of ``rows``. Row r of the result has the r-th smallest value of each
        column, but only if r is one of the wanted ranks.

        All rows have the same length, at most ``block_length``. The next call overwrites the
        result.
        """
        dtype = np.result_type(np.float32, *(row.dtype for row in rows))
        if dtype not in self._scratch:
            self._scratch[dtype] = np.empty((self._rows + 1, block_length(self._rows)), dtype)
        lines: list[NDArray[Any]] = [line[: rows[0].size] for line in self._scratch[dtype]]
        for line, row in zip(lines, rows, strict=False):
            line[...] = row
        spare = lines.pop()
        for a, b, low, high in self._network:
            first = lines[a]
            second = lines[b]
            if low and high:
                np.minimum(first, second, out=spare)
                np.maximum(first, second, out=second)
                lines[a] = spare
                spare = first
            elif low:
                np.minimum(first, second, out=first)
            else:
                np.maximum(first, second, out=second)
        return lines


@lru_cache(maxsize=64)
def _pruned(rows: int, wanted: frozenset[int]) -> tuple[tuple[int, int, bool, bool], ...]:
    """Returns the comparators that are needed: their rows ``a`` and ``b``, and two flags. The flags
    say whether the minimum (in row ``a``) and the maximum (in row ``b``) are needed.
    """
    live = set(wanted)
    kept = []
    for a, b in reversed(list(_odd_even_merge_sort(rows))):
        if a in live or b in live:
            kept.append((a, b, a in live, b in live))
            live |= {a, b}
    return tuple(reversed(kept))


def _odd_even_merge_sort(rows: int) -> Iterator[tuple[int, int]]:
    """Returns comparators (a, b), which put the smaller value into row a; Knuth, volume 3,
    algorithm 5.2.2 M.
    """
    merged = 1
    while merged < rows:
        distance = merged
        while distance:
            for start in range(distance % merged, rows - distance, 2 * distance):
                for a in range(start, min(start + distance, rows - distance)):
                    if a // (2 * merged) == (a + distance) // (2 * merged):
                        yield a, a + distance
            distance //= 2
        merged *= 2
