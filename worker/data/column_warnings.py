"""Judges by its values whether a column of numbers has something other than measurements.

The readers of tables and the check of a script's data frames ask here, and add their own remedies.
"""

import re
from typing import Any

import numpy as np
from numpy.typing import NDArray

#: With fewer rows, a column often happens to count, or to have one value for each target.
_FEW = 5
#: The number of rows that ``is_code_of`` looks at first.
_SAMPLE = 1000
#: The largest number of codes at one end of a column, and the rows in which a code shows itself.
_MAX_CODES = 5
_REPEATED = 3
#: What surveys and instruments write for no value: 9, 77, 997, 999.9, or the end of an integer.
_CODE = re.compile(r"9+[4-8]|([5-9])\1+|9{2,}\.9+|[7-9]|255|3276[78]|65535")
_NINES = re.compile(r"9+(\.9+)?")
_INDEX = re.compile(r"(?i)unnamed: 0(\.\d+)*|__index_level_\d+__|index|level_0|")
_ID = re.compile(r"(?i:(.*[\W_])?id)|.*[a-z]I[dD]")
#: Times also go up in equal steps, but they are measurements.
_TIME = re.compile(r"(?i)^t$|time|date|year|month|week|day|hour|minute|second|period|cycle|age$")
_YEARS = (1700, 2100)


def missing_value_codes(column: NDArray[Any]) -> tuple[list[str], int]:
    """Returns the numbers that seem to stand for a missing value, and the number of their rows.

    Such codes lie at an end of the column, apart from the measurements. They are spelt like codes,
    or they are the only negative numbers, or one of them is far more frequent than its neighbours.
    """
    values, counts = np.unique(column[np.isfinite(column)], return_counts=True)
    low = _like_codes(values, counts, values[values < 0].size <= _MAX_CODES)
    high = _like_codes(values[low:][::-1], counts[low:][::-1], False)
    measured = values[low : len(values) - high].astype(np.float64)
    if not (measured.size and (low or high)):
        return [], 0
    spread = measured[-1] - measured[0]
    is_code = np.zeros(len(values), bool)
    is_code[: _apart(values, counts, low, spread)] = True
    is_code[::-1][: _apart(values[::-1], counts[::-1], high, spread)] = True
    return [*map(_spelt, values[is_code])], int(counts[is_code].sum())


def _spelt(number: Any) -> str:
    return str(number).removesuffix(".0") if number % 1 or abs(number) > 2**53 else f"{number:.0f}"


def _like_codes(values: NDArray[Any], counts: NDArray[Any], may_be_negative: bool) -> int:
    """Returns how many of the first values may be codes. The values begin at one end."""
    for place, value in enumerate(values[: min(_MAX_CODES, len(values) - 1)]):
        is_outward = value < 0 if values[0] < values[-1] else value > 0
        is_spelt = _CODE.fullmatch(_spelt(abs(value))) or (may_be_negative and not value % 1)
        if not (is_outward and (is_spelt or _is_spike(counts[place:]))):
            return place
    return min(_MAX_CODES, max(len(values) - 1, 0))


def _is_spike(counts: NDArray[Any]) -> bool:
    return len(counts) > 2 * _FEW and counts[0] >= max(_FEW, 2 * counts[1 : 1 + _FEW].max())


def _apart(values: NDArray[Any], counts: NDArray[Any], candidates: int, spread: float) -> int:
    """Returns how many of the first values lie so far from the others that they are codes."""
    for end in range(candidates, 0, -1):
        codes = [_spelt(abs(value)) for value in values[:end]]
        gap, *steps = np.abs(np.diff(values[end - 1 : end + _FEW].astype(np.float64)))
        is_repeated = counts[:end].sum() >= _REPEATED
        has_nines = any(map(_NINES.fullmatch, codes))
        if values[end - 1] < 0 <= values[end]:  # the only negative numbers
            is_scale = len(values) <= 2 * _FEW and -values[0] == values[-1] and not has_nines
            stands_out = gap > max(steps, default=0) or _is_spike(counts[end - 1 :])
            is_apart = stands_out and (is_repeated or _NINES.fullmatch(codes[-1])) and not is_scale
        elif not all(map(_CODE.fullmatch, codes)):
            is_apart = is_repeated and gap > 2 * spread and abs(values[end - 1]) > 1
        elif is_repeated and (has_nines or len(codes[-1]) > 1):
            least = 0 if has_nines and _is_spike(counts[end - 1 :]) else spread / 2
            is_apart = gap > max([least, 1, *(2 * step for step in steps)])
        else:
            is_apart = has_nines and len(codes[-1]) > 1 and gap > 3 * max(spread, 1)
        are_prices = [_spelt(value)[-1] for value in values[end : end + 3]] == ["9"] * 3
        if is_apart and not are_prices:
            return end
    return 0


def numbers_rows(name: str, column: NDArray[Any], parts: NDArray[Any] | None = None) -> bool:
    """Returns whether a column only tells the rows apart. A name never suffices, but with a name
    such as ``id``, the values need to show less.

    parts: the file or client of each row, in each of which the numbers may begin again.
    """
    if len(column) < _FEW or _TIME.search(name) or not np.isfinite(column).all():
        return False
    values = np.unique(column).astype(np.float64)
    if len(values) < _FEW or (_YEARS[0] <= values[0] and values[-1] <= _YEARS[1]):
        return False
    if _INDEX.fullmatch(name) and values[0] % 1:  # a script may have standardised it
        steps = np.diff(values) / np.diff(values).min()
        return len(values) == len(column) and np.allclose(steps, steps.round(), rtol=0.01)
    if (values % 1).any():
        return False
    is_named = bool(_INDEX.fullmatch(name) or _ID.fullmatch(name))
    if is_named and np.mean(np.diff(column) == 1) > 0.8:  # also if tables were joined
        return True
    if _INDEX.fullmatch(name) and values[0] in (0, 1) and (np.diff(values) == 1).all():
        return len(values) >= max(4 * _FEW, len(column) / 10)  # joined, and then shuffled
    parts = np.zeros(len(column)) if parts is None else parts
    order = np.lexsort([column, parts])
    each = np.split(column[order].astype(np.float64), np.flatnonzero(np.diff(parts[order])) + 1)
    if not all(np.diff(own).all() for own in each):
        return False
    # So many pairs of whole measurements in this range would be equal by chance.
    expected = sum(len(own) * (len(own) - 1) / 2 / float(np.ptp(own) + 1) for own in each)
    counts_up = bool((np.diff(column) == 1).all()) and values[0] in (0, 1)
    return counts_up or expected > 2 * _FEW or (is_named and bool(name) and len(values) > _FEW)


def is_code_of(column: NDArray[Any], target: NDArray[Any]) -> bool:
    """Returns whether equal values always have the same target. Such a column is probably made from
    the target.
    """
    every = max(1, len(column) // _SAMPLE)
    return _is_code(column[::every], target[::every]) and _is_code(column, target)


def _is_code(column: NDArray[Any], target: NDArray[Any]) -> bool:
    values = len(np.unique(target))
    if values < 2 or len(target) < _FEW:
        return False
    if np.array_equal(column.astype(np.float32), target.astype(np.float32)):
        return True
    # If values seldom repeat, even unrelated columns have one target for each value.
    return (
        (2 if values <= 4 * _FEW else 10) * values <= len(target)
        and len(np.unique(column)) == values
        and len(np.unique(column + 1j * target)) == values
    )
