"""Combines metrics over sites and folds, and gives them 95 % intervals."""

from __future__ import annotations

import math
from collections.abc import Sequence
from statistics import fmean
from typing import NamedTuple

from fluffle.organiser.study_table.roc_and_calibration import BinnedScores
from fluffle.schemas.study.assessment import Findings, StandardError
from fluffle.schemas.wire.auc_bins import pooled_auc

#: These metrics lie between 0 and 1, and so must their intervals.
_SHARES = ("accuracy", "auc", "f1", "balanced_accuracy", "precision", "recall", "dice", "iou")
_SIDES = ("yes", "no")
_T_OF_ONE = 12.706
_Z = 1.959964


class Estimate(NamedTuple):
    """A metric's value, and its standard error if that is known."""

    value: float
    error: StandardError | None

    @classmethod
    def of(cls, findings: Findings, metric: str) -> Estimate:
        """Returns a metric of one site."""
        error = findings.errors.get(metric)
        if metric == "auc" and error is not None and findings.outcomes is not None:
            # The few patients of a rare outcome decide the error, so it is itself uncertain.
            rare = min(findings.outcomes, findings.examples - findings.outcomes)
            freedom = rare / _rows_each(findings) - 1
            error = error.model_copy(update={"freedom": max(1.0, freedom)})
        return cls(findings.metrics[metric], error)

    def interval(self, metric: str) -> tuple[float, float] | None:
        """Returns None also for an error of 0, which only says that the patients were too few."""
        if self.error is None or not self.error.size:
            return None
        value = self.value
        half = t_quantile(self.error.freedom) * self.error.size
        if metric not in _SHARES or not 0 <= value <= 1:
            return value - half, value + half
        if value in (0, 1):  # the site has rounded it
            return max(0.0, value - half), min(1.0, value + half)
        # Near 0 or 1, the log-odds of a share are far closer to a normal distribution.
        middle = math.log(value / (1 - value))
        half /= value * (1 - value)
        return _share(middle - half), _share(middle + half)


def t_quantile(freedom: float) -> float:
    """Returns the 97.5th percentile of Student's t (Abramowitz and Stegun, 26.7.5)."""
    if freedom < 2:  # the series is too low here
        return _T_OF_ONE
    terms = (
        _Z,
        (_Z**3 + _Z) / 4,
        (5 * _Z**5 + 16 * _Z**3 + 3 * _Z) / 96,
        (3 * _Z**7 + 19 * _Z**5 + 17 * _Z**3 - 15 * _Z) / 384,
    )
    return sum(term / freedom**power for power, term in enumerate(terms))


def pool_independent(parts: Sequence[Estimate], weights: Sequence[float]) -> Estimate:
    """Returns the weighted mean of independent estimates, with Satterthwaite's freedom."""
    value = fmean([part.value for part in parts], weights)
    errors = [part.error for part in parts if part.error is not None]
    if len(errors) < len(parts):
        return Estimate(value, None)
    total = sum(weights)
    variances = [
        (one.size * weight / total) ** 2 for one, weight in zip(errors, weights, strict=True)
    ]
    noise = sum(own**2 / one.freedom for own, one in zip(variances, errors, strict=True))
    freedom = sum(variances) ** 2 / noise if noise else 1.0
    error = StandardError.model_construct(size=math.sqrt(sum(variances)), freedom=freedom)
    return Estimate(value, error)


def pool_correlated(parts: Sequence[Estimate]) -> Estimate:
    """Returns the mean over several models. Its error is at most the mean of their errors."""
    value = fmean(part.value for part in parts)
    errors = [part.error for part in parts if part.error is not None]
    if len(errors) < len(parts):
        return Estimate(value, None)
    size = fmean(one.size for one in errors)
    return Estimate(value, errors[0].model_copy(update={"size": size}))


def auc_of_all(sites: Sequence[Findings]) -> Estimate | None:
    """Returns the AUC of all sites' examples together; None unless each site has bins."""
    bins = [one.bins for one in sites if one.bins]
    if len(bins) < len(sites) or (auc := pooled_auc(bins)) is None:
        return None
    if any(one.patients is None for one in sites):  # its policy allows no intervals
        return Estimate(auc, None)
    variances = BinnedScores(bins).auc_variances()
    variance = sum(own * _effect_of_groups(one) for own, one in zip(variances, sites, strict=True))
    rare = min(sum(count for one in bins for count, _, _ in getattr(one, side)) for side in _SIDES)
    freedom = max(1.0, rare / max(map(_rows_each, sites)) - 1)
    return Estimate(auc, StandardError.model_construct(size=math.sqrt(variance), freedom=freedom))


def _effect_of_groups(site: Findings) -> float:
    """Bins know no patients. A site's own error shows how much several rows of one add."""
    error = site.errors.get("auc")
    if _rows_each(site) == 1 or error is None or site.bins is None or not site.bins.smallest:
        return _rows_each(site)  # as if a patient's rows were equal
    (as_if_single,) = BinnedScores([site.bins]).auc_variances()
    return max(1.0, error.size**2 / as_if_single) if as_if_single else _rows_each(site)


def _rows_each(site: Findings) -> float:
    return max(1.0, site.examples / site.patients) if site.patients else 1.0


def _share(log_odds: float) -> float:
    return (1 + math.tanh(log_odds / 2)) / 2
