"""Estimates curves from the bins of scores that sites have shared."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import NormalDist

import numpy as np

from fluffle.schemas.wire.auc_bins import AucBins
from fluffle.worker.metrics.predictions import Array
from fluffle.worker.metrics.standard_errors import share_below

#: Evenly spaced quantiles stand for the scores of a bin.
_QUANTILES = np.array([NormalDist().inv_cdf((place + 0.5) / 32) for place in range(32)])


class BinnedScores:
    """Weighted scores that have the counts, means and deviations of some sites' bins."""

    def __init__(self, sites: Sequence[AucBins]) -> None:
        rows = [
            (*one, is_positive, number)
            for number, site in enumerate(sites)
            for is_positive, bins in ((True, site.yes), (False, site.no))
            for one in bins
        ]
        counts, means, deviations, truth, owners = np.repeat(rows, len(_QUANTILES), axis=0).T
        self._scores = means + deviations * np.tile(_QUANTILES, len(rows))
        self._weights = counts / len(_QUANTILES)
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
        risks = (1 + np.tanh(self._scores / 2)) / 2
        sizes = np.bincount(groups, self._weights)
        predicted = np.bincount(groups, self._weights * risks)
        observed = np.bincount(groups, self._weights * self._truth)
        return predicted / sizes, observed / sizes
