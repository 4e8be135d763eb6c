"""Estimates curves and the calibration from the bins of scores that sites have shared."""

from collections.abc import Sequence
from functools import cache
from statistics import NormalDist

import numpy as np

from fluffle.schemas.study.assessment import Ratio
from fluffle.schemas.tensors import Array
from fluffle.schemas.wire.auc_bins import AucBins
from fluffle.worker.metrics.ratios import calibration_terms, ratio_of, risks_of, threshold_terms
from fluffle.worker.metrics.standard_errors import share_below

#: Enough quantiles of a bin for a figure that is a sum over all scores.
FOR_SUMS = 32
_NEWTON_STEPS = 50


@cache
def _shapes(count: int, points: int) -> Array:
    """Returns standardised quantiles for each of so many bins of one outcome.

    Bins are slices of sorted scores: the inner ones are flat, and the outer ones have one tail. So
    each gets the shape of the same slice of a normal distribution.
    """
    shares = (np.arange(count * points) + 0.5) / (count * points)
    slices = np.reshape([*map(NormalDist().inv_cdf, shares)], (count, points))
    return np.ravel((slices - slices.mean(1, keepdims=True)) / slices.std(1, keepdims=True))


class BinnedScores:
    """Weighted scores that have the counts, means and deviations of some sites' bins."""

    def __init__(self, sites: Sequence[AucBins], points: int = 512) -> None:
        """points: how many evenly spaced quantiles stand for a bin. Curves need the most."""
        rows = [
            (*one, is_positive, number)
            for number, site in enumerate(sites)
            for is_positive, bins in ((True, site.yes), (False, site.no))
            for one in bins
        ]
        counts, means, deviations, truth, owners = np.reshape(rows, (-1, 5)).repeat(points, 0).T
        shapes = [
            _shapes(len(bins), points) for site in sites for bins in (site.yes, site.no) if bins
        ]
        self._scores = means + deviations * np.concatenate([np.zeros(0), *shapes])
        self._weights = counts / points
        self._truth = truth == 1
        self._owners = owners.astype(int)
        self._count = len(sites)
        #: Whether the task may have given probabilities in place of log-odds.
        self.are_within_0_and_1 = bool(((means >= 0) & (means <= 1)).all() and means.any())

    def auc_variances(self) -> list[float]:
        """Returns each site's part of DeLong's variance."""
        parts = np.zeros(len(self._scores))
        for side in (self._truth, ~self._truth):
            weights = self._weights[side]
            places = share_below(self._scores[side], self._scores[~side], self._weights[~side])
            squares = (places - np.average(places, weights=weights)) ** 2
            parts[side] = weights * squares / (weights.sum() * max(1, weights.sum() - 1))
        return [*np.bincount(self._owners, parts, self._count)]

    def slope(self) -> tuple[float, list[float]] | None:
        """Returns the slope of a logistic regression of the outcome on the scores, and each site's
        part of its sandwich variance. None if the data do not determine it.
        """
        scores, truth, weights = self._scores, self._truth, self._weights
        if truth.all() or not truth.any() or not np.ptp(scores):
            return None
        in_order = weights[truth] @ share_below(scores[truth], scores[~truth], weights[~truth])
        if min(in_order, weights[truth].sum() - in_order) * weights[~truth].sum() < 1:
            return None  # less than one pair overlaps, so only the assumed tails would decide
        x = np.column_stack([np.ones(len(scores)), (scores - scores.mean()) / scores.std()])
        fitted = np.zeros(2)
        for _ in range(_NEWTON_STEPS):
            risks = risks_of(x @ fitted)
            inverse = np.linalg.pinv(x.T * (weights * risks * (1 - risks)) @ x)
            influences = x @ inverse * (truth - risks)[:, None]
            fitted += (step := weights @ influences)
            if abs(step).max() < 1e-8 and inverse.any():
                parts = weights * influences[:, 1] ** 2 / scores.var()
                variances = np.bincount(self._owners, parts, self._count)
                return float(fitted[1] / scores.std()), [*variances]
        return None

    def ratios(self, threshold: float | None, rows_each: float) -> dict[str, Ratio]:
        """Bins know no patients, so the errors are as if each had so many equal rows."""
        terms = calibration_terms(self._scores, self._truth)
        if threshold is not None:
            terms |= threshold_terms(self._scores, self._truth, threshold)
        return {
            name: ratio_of(above * rows_each, below * rows_each, self._weights / rows_each)
            for name, (above, below) in terms.items()
        }

    def roc(self) -> tuple[Array, Array]:
        """Returns the rates of false positives and of true positives, from (0, 0) to (1, 1)."""
        _, steps = np.unique(-self._scores, return_inverse=True)
        false, true = (
            np.cumsum([0, *np.bincount(steps, self._weights * side)])
            for side in (~self._truth, self._truth)
        )
        return false / false[-1], true / true[-1]

    def calibration(self, count: int) -> tuple[Array, Array]:
        """Returns the mean predicted risk and the share with the outcome, in equal groups."""
        ranks = share_below(self._scores, self._scores, self._weights)
        _, groups = np.unique((ranks * count).astype(int), return_inverse=True)
        risks = risks_of(self._scores)
        sizes = np.bincount(groups, self._weights)
        predicted = np.bincount(groups, self._weights * risks)
        observed = np.bincount(groups, self._weights * self._truth)
        return predicted / sizes, observed / sizes
