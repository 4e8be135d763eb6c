"""Figures that are ratios of two sums, so that sites and folds add up to the pooled rows."""

import math

import numpy as np

from fluffle.schemas.study.assessment import Ratio
from fluffle.schemas.tensors import Array

#: By a figure's name, what each example adds to its numerator and to its denominator.
Terms = dict[str, tuple[Array, Array]]


def risks_of(log_odds: Array) -> Array:
    """Returns probabilities, without an overflow."""
    return np.asarray(np.exp(-np.logaddexp(0, -log_odds)))


def calibration_terms(scores: Array, truth: Array) -> Terms:
    """scores: log-odds."""
    risks = risks_of(scores)
    return {
        "observed_to_expected": (truth, risks),
        "brier": ((truth - risks) ** 2, np.ones(len(risks))),
    }


def is_positive(scores: Array, threshold: float) -> Array:
    """Returns whether the risk of each of these log-odds reaches the threshold."""
    return scores >= math.log(threshold / (1 - threshold))


def threshold_terms(scores: Array, truth: Array, threshold: float) -> Terms:
    """scores: log-odds. threshold: a risk."""
    positive = is_positive(scores, threshold)
    return {"sensitivity": (positive & truth, truth), "specificity": (~positive & ~truth, ~truth)}


def ratio_of(above: Array, below: Array, weights: Array | float = 1.0) -> Ratio:
    """above, below: each patient's terms. weights: for how many patients each entry stands."""

    def total(values: Array) -> float:
        return float(np.sum(weights * values))

    residuals = above - below * total(above) / (total(below) or 1)
    return Ratio(
        numerator=total(above),
        denominator=total(below),
        patients=round(total(below > 0)),
        products=(total(residuals**2), total(residuals * below), total(below**2)),
    )
