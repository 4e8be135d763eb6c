"""Prints Markdown tables, and sums up the figures of several seeds."""

import statistics
from collections.abc import Sequence

from workload import Reached


def print_head(*titles: str) -> None:
    print()
    print_row(*titles)
    print_row(*["---"] * len(titles))


def print_row(*cells: object) -> None:
    print(f"| {' | '.join(map(str, cells))} |", flush=True)


def mean_with_error(values: Sequence[float]) -> str:
    """Returns the mean and its standard error."""
    return f"{statistics.fmean(values):+.2f} ± {statistics.stdev(values) / len(values) ** 0.5:.2f}"


def medians(points: Sequence[Reached | None]) -> str:
    """Returns medians and ranges of the runs that have reached a target, and counts the others."""
    reached = [point for point in points if point]
    parts = []
    if reached:
        parts.append(_median([point.seconds for point in reached], "s"))
        parts.append(_median([point.size / 1e6 for point in reached], "MB"))
    if missed := len(points) - len(reached):
        parts.append(f"not reached in {missed} of {len(points)} runs")
    return ", ".join(parts)


def _median(values: Sequence[float], unit: str) -> str:
    return f"{statistics.median(values):.0f} {unit} ({min(values):.0f} to {max(values):.0f})"
