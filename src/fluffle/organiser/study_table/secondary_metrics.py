"""A line's calibration, its sensitivity and specificity, and its wrong scans."""

from collections.abc import Sequence
from statistics import fmean
from typing import NamedTuple

from fluffle.base.errors import printable
from fluffle.organiser.study_table.confidence_intervals import (
    Estimate,
    pool_correlated,
    pool_ratios,
    rows_each,
    slope_of_all,
)
from fluffle.organiser.study_table.roc_and_calibration import FOR_SUMS, BinnedScores
from fluffle.schemas.study.assessment import Findings, Ratio

SLOPE = "calibration_slope"
CALIBRATION = (SLOPE, "observed_to_expected", "brier")
AT_THRESHOLD = ("sensitivity", "specificity")
_EARLIER = "the answer is in the form of Fluffle 0.6.0"


class Secondary(NamedTuple):
    """One figure of one line."""

    estimate: Estimate | None
    #: Why it is missing, or why bins stand in for a site's sums.
    why: str = ""
    from_bins: bool = False
    #: The numerator and the denominator of a ratio.
    counts: tuple[float, float] | None = None


def secondary_of(
    name: str, folds: Sequence[Sequence[Findings]], is_external: bool, threshold: float | None
) -> Secondary:
    """Returns a figure of these folds' pooled rows; for validators, the mean over the models.

    A site withholds a fold because of its counts, so the other folds alone would be biased.
    If several models have a reason, the figure has that of the first.
    """
    samples = folds if is_external else [[one for fold in folds for one in fold]]
    parts = [_slope(one) if name == SLOPE else _ratio(name, one, threshold) for one in samples]
    for part in parts:
        if part.estimate is None:
            return part
    counts = [part.counts for part in parts if part.counts]
    return Secondary(
        pool_correlated([part.estimate for part in parts if part.estimate]),
        next((part.why for part in parts if part.why), ""),
        any(part.from_bins for part in parts),
        (fmean(one[0] for one in counts), fmean(one[1] for one in counts)) if counts else None,
    )


def _slope(parts: Sequence[Findings]) -> Secondary:
    for one in parts:
        if one.bins is None:
            return Secondary(None, _reason(one.why_no_bins))
    if (slope := slope_of_all(parts)) is None:
        return Secondary(None, "the scores of both outcomes hardly overlap, or are all equal")
    return Secondary(slope, from_bins=True)


def _ratio(name: str, parts: Sequence[Findings], threshold: float | None) -> Secondary:
    ratios: list[Ratio] = []
    why = ""
    for one in parts:
        if (ratio := one.ratios.get(name)) is None:
            why = _reason(one.why_no_ratios)
            if one.bins:
                scores = BinnedScores([one.bins], FOR_SUMS)
                ratio = scores.ratios(threshold, rows_each(one)).get(name)
        if ratio is None:
            return Secondary(None, why)
        ratios.append(ratio)
    if (estimate := pool_ratios(ratios)) is None:
        return Secondary(None, "there are no such patients")
    if any(one.patients is None for one in parts):  # its policy allows no intervals
        estimate = estimate._replace(error=None)
    counts = sum(one.numerator for one in ratios), sum(one.denominator for one in ratios)
    return Secondary(estimate, why, bool(why), counts)


def _reason(text: str) -> str:
    return printable(text, 300).rstrip(".") or _EARLIER
