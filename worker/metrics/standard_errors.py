"""Standard errors of metrics. The examples of one patient are never taken as independent."""

import math
from collections.abc import Iterator, Sequence

import numpy as np
from numpy.typing import NDArray

from fluffle.schemas.study.assessment import StandardError
from fluffle.schemas.tensors import Array


def jackknife_samples(patients: Array, count: int) -> Iterator[NDArray[np.int32]]:
    """Yields the examples that remain without each of so many random groups of the patients.

    patients: the number of each example's patient, from 0.
    """
    order = np.random.default_rng(0).permutation(int(patients.max()) + 1)
    for group in np.array_split(order, count):
        yield np.flatnonzero(~np.isin(patients, group)).astype(np.int32)


def jackknife_error(values: Sequence[float]) -> float:
    """values: a metric of each of the ``jackknife_samples``."""
    if not np.isfinite(values).all():
        return math.nan
    return float(np.std(values)) * math.sqrt(len(values) - 1)


def share_below(scores: Array, others: Array, weights: Array) -> Array:
    """Returns, for each score, the weighted share of the others below it. A tie counts half."""
    order = np.argsort(others)
    below = np.concatenate([[0], np.cumsum(weights[order])]) / weights.sum()
    left = np.searchsorted(others[order], scores, "left")
    right = np.searchsorted(others[order], scores, "right")
    return np.asarray((below[left] + below[right]) / 2)


def auc_with_error(
    scores: Array, truth: Array, patients: Array
) -> tuple[float, StandardError] | None:
    """Returns None unless each outcome has two patients.

    This is DeLong's variance, with Obuchowski's sums over clusters (Biometrics 53, 1997).
    """
    counts = [len(np.unique(patients[side])) for side in (truth, ~truth)]
    if min(counts) < 2:
        return None
    yes, no = scores[truth], scores[~truth]
    places = share_below(yes, no, np.ones(len(no))), 1 - share_below(no, yes, np.ones(len(yes)))
    auc = float(places[0].mean())
    effects = np.zeros(len(scores))
    for side, own, count in zip((truth, ~truth), places, counts, strict=True):
        effects[side] = (own - auc) / len(own) * math.sqrt(count / (count - 1))
    size = float(np.linalg.norm(np.bincount(patients, effects)))
    return auc, StandardError(size=size, freedom=int(patients.max()))
