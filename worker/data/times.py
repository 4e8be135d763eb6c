"""Turns dates and times into numbers in the same order."""

from __future__ import annotations

import math
import re
from contextlib import suppress
from datetime import UTC, datetime
from functools import lru_cache
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fluffle.base.errors import printable
from fluffle.schemas import UserError

#: The orders of year, month and day. A whole column has the same one.
_ORDERS = ("ymd", "dmy", "mdy")
_MONTHS = ("jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec")
_LONGEST = 60
_CLOCK = re.compile(r"[ T:](\d\d?)(:\d\d[\d:.]*) ?([AP]M)? ?(?:UTC|Z|([+-][\d:]+))?$", re.I)
#: Dates such as 12.2024 and 31122024, which have the wrong order as numbers.
_YEAR_LAST = re.compile(r"(?:[01]?\d\.|[0-3]?\d[0-3]\d)(?:19|20)\d\d")
_REMEDY = (
    "Write all times as 2024-12-31 or 2024-12-31 08:00, or all as numbers, such as days. In a data "
    "frame, convert them with pandas.to_datetime(…, format=…)."
)


def as_times(values: NDArray[Any], source: str) -> NDArray[Any]:
    """Returns texts as numbers or seconds, and other times as they are. Raises: UserError."""
    if values.dtype.kind in "iufmM" and np.isfinite(values).all():
        return values
    distinct, rows = np.unique(values.astype(np.str_), return_inverse=True)
    texts = [text.strip() for text in distinct.tolist()]
    if texts and all(map(_YEAR_LAST.fullmatch, texts)):
        raise UserError(f"{source}: {texts[0]!r} can be a date or a number. {_REMEDY}")
    readings = [_leading_times(texts, order) for order in (None, *_ORDERS)]
    times = max(readings, key=len)
    if len(times) < len(texts):
        wrong = printable(texts[len(times)], 40)
        raise UserError(f"{source}: {wrong!r} is no time, or unlike the others. {_REMEDY}")
    for other in readings:
        if len(other) == len(times) and (other != times).any():
            unclear = printable(texts[np.argmax(other != times)], 40)
            raise UserError(
                f"{source}: no date shows which part of {unclear!r} is the day. {_REMEDY}"
            )
    return times[rows]


def _leading_times(texts: list[str], order: str | None) -> NDArray[np.float64]:
    """Reads the texts until one is no date in this order, or without an order, no number."""
    times = []
    with suppress(ValueError):
        for text in texts:
            time = _seconds(text, order) if order else float(text)
            if not math.isfinite(time):
                break
            times.append(time)
    return np.array(times)


def _seconds(text: str, order: str) -> float:
    """Raises: ValueError."""
    if len(text) > _LONGEST:
        raise ValueError(text)
    clock = ""
    if found := _CLOCK.search(text):
        hour, minutes, half, zone = found.groups("")
        if half:
            hour = str(int(hour) % 12 + (12 if half.upper() == "PM" else 0))
        clock = f"T{hour:0>2}{minutes}{zone}"
        text = text[: found.start()]
    time = datetime.fromisoformat(_iso_date(text, order) + clock)
    return time.replace(tzinfo=time.tzinfo or UTC).timestamp()


@lru_cache(maxsize=4096)
def _iso_date(text: str, order: str) -> str:
    """Raises: ValueError."""
    if re.fullmatch(r"\d{4}[-/]\d\d?", text):
        text += "-1"
    if re.fullmatch(r"\d\d?\.\d\d?\.\d+", text) and order != "dmy":
        raise ValueError(text)  # with points, the day is first
    fields = dict(zip(order, re.findall(r"\d+|[a-z]+", text.lower()), strict=True))
    year, month, day = (fields[letter] for letter in "ymd")
    if len(year) == 2:
        year = ("19" if year >= "69" else "20") + year  # as strptime does
    number = _MONTHS.index(month[:3]) + 1 if month.isalpha() else int(month)
    if len(year) != 4 or len(day) > 2:
        raise ValueError(text)
    return f"{year}-{number:02}-{day:0>2}"
