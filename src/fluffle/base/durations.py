"""Durations as text, such as 90s, 30m or 2h, and units for times."""

import math
import re

from fluffle.base.errors import UserError

_UNITS = {"s": 1.0, "m": 60.0, "min": 60.0, "h": 3600.0, "d": 86400.0}
_SECONDS = ((2 * 86400.0, 86400.0, "days"), (7200.0, 3600.0, "h"), (600.0, 60.0, "min"))


def seconds_of(time: str | float) -> float:
    """Convert a number of seconds, or text with a unit, to seconds.

    >>> seconds_of("1.5h"), seconds_of(20)
    (5400.0, 20.0)
    """
    if isinstance(time, str):
        found = re.fullmatch(r"([0-9.]+) ?(s|m|min|h|d)", time.strip())
        try:
            seconds = float(found[1]) * _UNITS[found[2]] if found else math.nan
        except ValueError:
            seconds = math.nan
    else:
        seconds = float(time)
    if not (math.isfinite(seconds) and seconds > 0):
        raise UserError(f"{time!r} is not a duration. Write a number with a unit: 90s, 30m or 2h.")
    return seconds


def seconds_unit(most: float) -> tuple[float, str]:
    """Returns a unit for times up to ``most`` seconds, such as ``(60.0, "min")``."""
    return next(((by, name) for above, by, name in _SECONDS if most >= above), (1.0, "s"))


def human_seconds(seconds: float) -> str:
    """Returns a duration as a whole number with its unit, such as "24 h"."""
    by, unit = seconds_unit(seconds)
    return f"{seconds / by:.0f} {unit}"
