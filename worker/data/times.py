"""Turns dates and times into numbers in the same order."""

from __future__ import annotations

import math
import re
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fluffle.base.errors import printable
from fluffle.schemas import UserError

_YEAR_FIRST = re.compile(r"(?P<y>\d{4})[-/](?P<m>\d\d?)(?:[-/](?P<d>\d\d?))?(?P<rest>[ T].*)?")
_WITH_POINTS = re.compile(r"(?P<d>\d\d?)\.(?P<m>\d\d?)\.(?P<y>\d{4})(?P<rest> .*)?")


def as_times(values: NDArray[Any], source: str) -> NDArray[Any]:
    """Returns numbers as they are, and dates as seconds. Raises: UserError."""
    if values.dtype.kind in "iuf" and np.isfinite(values).all():
        return values
    distinct, rows = np.unique(values.astype(np.str_), return_inverse=True)
    texts = [text.strip() for text in distinct.tolist()]
    numbers, dates = (np.array([*map(read, texts)]) for read in (_number, _seconds))
    times = numbers if np.isfinite(numbers).sum() > np.isfinite(dates).sum() else dates
    if not np.isfinite(times).all():
        wrong = printable(texts[np.argmin(np.isfinite(times))], 40)
        raise UserError(
            f"{source}: {wrong!r} is no time that can be sorted. Write all times as 2024-12-31, "
            "2024-12-31 08:00 or 31.12.2024, or all as numbers."
        )
    return times[rows]


def _number(text: str) -> float:
    with suppress(ValueError):
        return float(text)
    return math.nan


def _seconds(text: str) -> float:
    if date := _YEAR_FIRST.fullmatch(text) or _WITH_POINTS.fullmatch(text):
        with suppress(ValueError):
            day = f"{date['y']}-{date['m']:0>2}-{date['d'] or 1:0>2}"
            time = datetime.fromisoformat(day + (date["rest"] or ""))
            return time.replace(tzinfo=time.tzinfo or UTC).timestamp()
    return math.nan
