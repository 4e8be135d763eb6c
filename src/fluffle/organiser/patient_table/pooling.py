"""The figures of one or more sites. They use only what has left, so a total reveals nothing new."""

import math
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from fluffle.schemas.study.patient_table import ColumnSummary, PatientSummary


class Bounds(NamedTuple):
    """What is known of a count."""

    low: int
    high: int


def column_of(site: PatientSummary, name: str) -> ColumnSummary:
    """Returns a column's summary, which is empty if the answer lacks it."""
    return site.summaries.get(name, ColumnSummary(why="the answer lacks it"))


def count_of(sites: Sequence[PatientSummary], name: str, place: int) -> Bounds | None:
    """Returns the rows in one of a column's cells; None if a site withholds the column."""
    cells = [_bounds(site, name) for site in sites]
    if any(len(own) <= place for own in cells):
        return None
    return sum_of(own[place] for own in cells)


def moments_of(sites: Sequence[PatientSummary], name: str) -> tuple[float, float] | None:
    """Returns the mean and the deviation of all values; None if a site withholds its own."""
    parts = []
    for site in sites:
        count, moments = count_of([site], name, 0), column_of(site, name).moments
        if count == (0, 0):
            continue
        if count is None or moments is None:
            return None
        # A suppressed number of missing values counts as the middle of its range of patients.
        few = site.min_count / 2 * site.rows / site.patients
        parts.append((max(1, count.low if count.low == count.high else site.rows - few), *moments))
    if len(parts) < 2:
        return parts[0][1:] if parts else None
    total = sum(n for n, _, _ in parts)
    mean = sum(n * own for n, own, _ in parts) / total
    squares = sum((n - 1) * deviation**2 + n * (own - mean) ** 2 for n, own, deviation in parts)
    return mean, math.sqrt(squares / (total - 1))


def _bounds(site: PatientSummary, name: str) -> list[Bounds]:
    cells, least = column_of(site, name).cells, site.min_count
    few, hidden = cells.count("few"), cells.count("hidden")
    rest = site.rows - sum(cell for cell in cells if isinstance(cell, int))
    spare = rest - few - hidden * least
    repeated = site.rows - site.patients  # all of these rows may be those of the few patients
    fewest = max(least, rest - few * (least - 1) - repeated) if hidden == 1 else least
    ranges = {
        "few": Bounds(1, min(least - 1 + repeated, 1 + spare)),
        "hidden": Bounds(fewest, least + spare),
    }
    return [ranges[cell] if isinstance(cell, str) else Bounds(cell, cell) for cell in cells]


def sum_of(counts: Iterable[Bounds]) -> Bounds:
    """Returns what is known of the sum of these counts."""
    lows, highs = zip(*counts, strict=True)
    return Bounds(sum(lows), sum(highs))
