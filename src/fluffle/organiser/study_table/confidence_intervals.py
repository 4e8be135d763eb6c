"""Combines metrics over sites and folds, and gives them 95 % intervals.

Intervals of shares such as ``auc`` are computed on the log-odds, those of ``loss`` or ``mse`` on
the logarithm, and those of unknown names are symmetric. That of a Dice extends Wilson's, and allows
for misses that a small sample has not seen.
"""

import math
import re
from collections.abc import Sequence
from statistics import fmean
from typing import NamedTuple

from fluffle.organiser.study_table.roc_and_calibration import FOR_SUMS, BinnedScores
from fluffle.schemas.metrics.criterion import DEFINED
from fluffle.schemas.study.assessment import Findings, Ratio, StandardError
from fluffle.schemas.wire.auc_bins import pooled_auc

#: A metric's name tells its range, also as in mean_dice or dice_0. These lie between 0 and 1.
_SHARES = "accuracy|auc|auroc|f1|precision|recall|brier"
#: So do these means over patients, in which a few failures can decide the result.
_OF_PATIENTS = "dice|iou|jaccard|sensitivity|specificity|missed|false_findings|defined"
_POSITIVE = (
    "loss|perplexity|mae|mse|rmse|mape|(squared|absolute)_error|distance|hausdorff|hd|hd95|"
    "observed_to_expected"
)
_SIDES = ("yes", "no")
_T_OF_ONE = 12.706
_Z = 1.959964


class Estimate(NamedTuple):
    """A metric's value, and its standard error if that is known."""

    value: float
    error: StandardError | None
    #: The number of patients that have the metric, or 0 if it is not known.
    patients: float = 0
    #: Whether it is an overlap of masks, whatever its name.
    is_overlap: bool = False
    #: Whether it has only the printed digits, as all digits would show the error's freedom.
    is_rounded: bool = False

    @classmethod
    def of(cls, findings: Findings, metric: str) -> Estimate:
        """Returns a metric of one site."""
        error = findings.errors.get(metric)
        if metric == "auc" and error is not None and findings.outcomes is not None:
            # The few patients of a rare outcome decide the error, so it is itself uncertain.
            rare = min(findings.outcomes, findings.examples - findings.outcomes)
            freedom = rare / rows_each(findings) - 1
            error = error.model_copy(update={"freedom": max(1.0, freedom)})
        defined = findings.metrics.get(metric + DEFINED)
        patients = (findings.patients or 0) * (defined or 1)
        return cls(findings.metrics[metric], error, patients, defined is not None)

    def interval(self, metric: str) -> tuple[float, float] | None:
        """Returns None also if an error of 0 only says that the patients were too few."""
        limits = self._limits(metric)
        return (_rounded(limits[0]), _rounded(limits[1])) if limits and self.is_rounded else limits

    def rounded(self) -> Estimate:
        """Returns it with three digits."""
        return self._replace(value=_rounded(self.value), is_rounded=True)

    def has_wilsons_interval(self, metric: str) -> bool:
        """Returns whether the interval follows from the number of patients."""
        return (self.is_overlap or is_one_of(_OF_PATIENTS, metric)) and 0 <= self.value <= 1

    def _limits(self, metric: str) -> tuple[float, float] | None:
        if self.error is None:
            return None
        value, size = self.value, self.error.size
        if self.has_wilsons_interval(metric):
            count = self.patients or self.error.freedom + 1
            return _wilson_low(value, size, count), 1 - _wilson_low(1 - value, size, count)
        if not size:
            return None
        half = t_quantile(self.error.freedom) * size
        # The error of a mean of positive numbers is at most this mean, but for rounding.
        if is_one_of(_POSITIVE, metric) and size < 2 * value:
            return value * math.exp(-half / value), value * math.exp(half / value)
        if not (is_one_of(_SHARES, metric) and 0 <= value <= 1):
            return value - half, value + half
        if value in (0, 1):  # the site has rounded it
            return max(0.0, value - half), min(1.0, value + half)
        # Near 0 or 1, the log-odds of a share are far closer to a normal distribution.
        middle = math.log(value / (1 - value))
        half /= value * (1 - value)
        return _share(middle - half), _share(middle + half)


def share_interval(share: float, patients: float) -> tuple[float, float]:
    """Returns Wilson's interval for a share of so many patients."""
    error = math.sqrt(share * (1 - share) / patients)
    return _wilson_low(share, error, patients), 1 - _wilson_low(1 - share, error, patients)


def is_one_of(names: str, metric: str) -> bool:
    """Returns whether a metric has one of these names, which ``|`` separates."""
    return bool(re.fullmatch(rf"(.*_)?({names})(_score)?(_\d+)?", metric.lower()))


def _wilson_low(mean: float, error: float, patients: float) -> float:
    """Returns the lower limit of a mean of values between 0 and 1.

    A small sample often has none of the rare failures. So a lower mean is tested with the variance
    that it would have if further patients with a 0 caused it. For values that are all 0 or 1, this
    is Wilson's limit.
    """
    if not mean:
        return 0.0
    unseen, seen = _Z**2 / patients, (_Z * min(error / mean, 1e3)) ** 2
    root = math.sqrt((unseen - seen) ** 2 + 4 * (1 + unseen) * seen)
    return mean * max(0.0, 1 - (unseen - seen + root) / (2 * (1 + unseen)))


def t_quantile(freedom: float) -> float:
    """Returns the 97.5th percentile of Student's t (Abramowitz and Stegun, 26.7.5)."""
    if freedom < 2:  # the series is too low here
        return _T_OF_ONE
    terms = (
        _Z,
        (_Z**3 + _Z) / 4,
        (5 * _Z**5 + 16 * _Z**3 + 3 * _Z) / 96,
        (3 * _Z**7 + 19 * _Z**5 + 17 * _Z**3 - 15 * _Z) / 384,
        (79 * _Z**9 + 776 * _Z**7 + 1482 * _Z**5 - 1920 * _Z**3 - 945 * _Z) / 92160,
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
    return Estimate(value, error, sum(part.patients for part in parts), parts[0].is_overlap)


def pool_correlated(parts: Sequence[Estimate]) -> Estimate:
    """Returns the mean over several models. Its error is at most the mean of their errors."""
    value = fmean(part.value for part in parts)
    errors = [part.error for part in parts if part.error is not None]
    if len(errors) < len(parts):
        return Estimate(value, None)
    size = fmean(one.size for one in errors)
    return parts[0]._replace(value=value, error=errors[0].model_copy(update={"size": size}))


def pool_ratios(parts: Sequence[Ratio]) -> Estimate | None:
    """Returns the ratio of the pooled rows, with its sandwich error by patient."""
    total = sum(part.denominator for part in parts)
    if not total:
        return None
    value = sum(part.numerator for part in parts) / total
    squares = 0.0
    for part in parts:
        shift = part.numerator / (part.denominator or 1) - value
        residuals, mixed, denominators = part.products
        squares += residuals + shift * (2 * mixed + shift * denominators)
    patients = max(1, sum(part.patients for part in parts))
    size = math.sqrt(max(0.0, squares)) / total
    return Estimate(value, StandardError.model_construct(size=size, freedom=patients - 1), patients)


def pool_random_effects(sites: Sequence[Estimate]) -> tuple[Estimate, float] | None:
    """Returns the mean AUC within two or more sites, and I². None unless each has an error.

    Van Klaveren et al. (BMC Med Res Methodol 14:5, 2014) pool the sites' own AUCs. This is
    DerSimonian and Laird's estimate on the log-odds. Sites are few, so the error is Hartung and
    Knapp's, but never less than the usual one.
    """
    values, variances = [], []
    for value, error, *_ in sites:
        if error is None or error.size < 1e-9 or not 0 < value < 1:
            return None
        values.append(math.log(value / (1 - value)))
        variances.append((error.size / (value * (1 - value))) ** 2)

    def fit(between: float) -> tuple[list[float], float, float]:
        weights = [1 / (variance + between) for variance in variances]
        mean = fmean(values, weights)
        return weights, mean, sum(weights) * fmean([(one - mean) ** 2 for one in values], weights)

    freedom = len(sites) - 1
    weights, _, cochran = fit(0)
    excess = max(0.0, cochran - freedom)
    weights, mean, squares = fit(excess / (sum(weights) - fmean(weights, weights) or 1))
    auc = _share(mean)
    size = math.sqrt(max(1, squares / freedom) / sum(weights)) * auc * (1 - auc)
    error = StandardError.model_construct(size=size, freedom=freedom)
    return Estimate(auc, error), excess / (excess + freedom)


def auc_of_all(sites: Sequence[Findings]) -> Estimate | None:
    """Returns the AUC of all sites' examples together; None unless each site has bins."""
    bins = [one.bins for one in sites if one.bins]
    if len(bins) < len(sites) or (auc := pooled_auc(bins)) is None:
        return None
    return _from_bins(auc, BinnedScores(bins, FOR_SUMS).auc_variances(), sites)


def slope_of_all(sites: Sequence[Findings]) -> Estimate | None:
    """Returns the calibration slope of all these examples together. Each site must have bins."""
    fitted = BinnedScores([one.bins for one in sites if one.bins], FOR_SUMS).slope()
    return _from_bins(*fitted, sites) if fitted else None


def _from_bins(value: float, variances: Sequence[float], sites: Sequence[Findings]) -> Estimate:
    if any(one.patients is None for one in sites):  # its policy allows no intervals
        return Estimate(value, None)
    bins = [one.bins for one in sites if one.bins]
    variance = sum(own * _effect_of_groups(one) for own, one in zip(variances, sites, strict=True))
    rare = min(sum(count for one in bins for count, _, _ in getattr(one, side)) for side in _SIDES)
    freedom = max(1.0, rare / max(map(rows_each, sites)) - 1)
    return Estimate(value, StandardError.model_construct(size=math.sqrt(variance), freedom=freedom))


def _effect_of_groups(site: Findings) -> float:
    """Bins know no patients. A site's own error shows how much several rows of one add."""
    error = site.errors.get("auc")
    if rows_each(site) == 1 or error is None or site.bins is None or not site.bins.smallest:
        return rows_each(site)  # as if a patient's rows were equal
    (as_if_single,) = BinnedScores([site.bins], FOR_SUMS).auc_variances()
    return max(1.0, error.size**2 / as_if_single) if as_if_single else rows_each(site)


def rows_each(site: Findings) -> float:
    """Returns the mean number of a patient's examples."""
    return max(1.0, site.examples / site.patients) if site.patients else 1.0


def _rounded(value: float) -> float:
    return float(f"{value:.3g}")


def _share(log_odds: float) -> float:
    return (1 + math.tanh(log_odds / 2)) / 2
