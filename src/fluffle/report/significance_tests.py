"""Compares two series of runs over their common seeds, by the results at the end of the runs.

With the same seed, all series have the same data partition and first weights, so a difference
comes from the method. The comparison is Student's paired t-test, two-sided.
"""

from collections.abc import Sequence

import numpy as np

from fluffle.report.run_data import RunData
from fluffle.report.series import Series
from fluffle.schemas.messages import VALIDATION


def last_measured(run: RunData, metric: str) -> float | None:
    """Returns a metric of the run's result; None if it was not measured on this model."""
    if metric in run.result.final:
        return run.result.final[metric]
    versions, values = run.evaluations.measured(metric)
    return next(iter(values[versions == run.result.version].tolist()), None)


def main_metric(runs: Sequence[RunData]) -> str:
    """Returns the accuracy if every run measures it; otherwise the loss."""
    every = all(last_measured(run, "accuracy") is not None for run in runs)
    return "accuracy" if every else "loss"


def main_curve(runs: Sequence[RunData]) -> str:
    """Returns the metric that curves show by default: the first that every run measured."""
    common = [n for n in runs[0].evaluations.names if all(n in r.evaluations.names for r in runs)]
    return common[0] if common else "accuracy"


def curve_of(runs: Sequence[RunData], metric: str) -> str:
    """Returns the name of the metric whose curve is drawn if the user asks for ``metric``. If
    ``metric`` was measured only at the end of runs, returns the same metric on validation examples.
    """
    held_out = VALIDATION + metric
    points = max(run.evaluations.count(metric) for run in runs)
    is_known = any(held_out in run.evaluations.names for run in runs)
    return held_out if points < 2 and is_known else metric


def paired_difference(
    first: Series, other: Series, metric: str
) -> tuple[float, float, float, int] | None:
    """Returns the mean difference between ``other`` and ``first``, half the width of its 95 %
    confidence interval, p, and the number of common seeds; None without two common seeds.

    p: the probability of a difference of at least this size if the methods are equal. Raises:
    ModuleNotFoundError if SciPy is not installed.
    """
    from scipy import stats

    before = dict(zip(first.seeds, first.runs, strict=True))
    pairs = [
        (last_measured(before[seed], metric), last_measured(run, metric))
        for seed, run in zip(other.seeds, other.runs, strict=True)
        if seed in before
    ]
    differences = np.array([b - a for a, b in pairs if a is not None and b is not None])
    count = len(differences)
    if count < 2:
        return None
    mean = float(differences.mean())
    error = float(differences.std(ddof=1)) / count**0.5
    if error == 0:
        return mean, 0.0, 1.0 if mean == 0 else 0.0, count
    t = stats.t(count - 1)
    return mean, error * float(t.ppf(0.975)), 2 * float(t.sf(abs(mean) / error)), count
