"""The sums for calibration and the counts of wrong predictions that a site's policy lets leave.

``may_leave`` of ``[evaluation]`` applies to their names, such as ``brier``,
``observed_to_expected``, ``sensitivity`` and ``dice_missed``.
"""

import math
from collections.abc import Mapping, Sequence

import numpy as np

from fluffle.schemas.metrics.criterion import DEFINED
from fluffle.schemas.study.assessment import FALSE_FINDINGS, MISSED, PREDICTED, Ratio
from fluffle.schemas.tensors import Array
from fluffle.site.policy.rules import SitePolicy
from fluffle.worker.metrics.ratios import (
    Terms,
    calibration_terms,
    is_positive,
    ratio_of,
    threshold_terms,
)

SMALL_COUNT = "a count is below"


class SharedRatios:
    """Collects the ratios that may leave, and the reason why others may not."""

    def __init__(self, patients: Array, policy: SitePolicy) -> None:
        """patients: the number of each example's patient."""
        assert policy.evaluation is not None
        self._allowed = policy.evaluation
        self._numbers = policy.numbers
        self._patients = patients
        self.ratios: dict[str, Ratio] = {}
        self.why_missing = ""

    def add_scores(self, scores: Array, truth: Array, threshold: float | None) -> None:
        """Add the figures of a model that predicts a risk."""
        if ((scores >= 0) & (scores <= 1)).all():
            self.why_missing = "all scores are between 0 and 1, so they may not be log-odds"
            return
        scores = scores.astype(np.float64)
        self._add(calibration_terms(scores, truth), [truth, ~truth])
        if threshold is not None:
            positive = is_positive(scores, threshold)
            # Metrics such as the recall count at a risk of one half, so a subtraction would give
            # the patients between both thresholds. With the accuracy, one row of the confusion
            # matrix would give the other, so both leave or neither.
            parts = positive, ~positive, positive != (scores > 0)
            cells = [side & part for side in (truth, ~truth) for part in parts]
            self._add(threshold_terms(scores, truth, threshold), cells)

    def add_scans(self, metric: str, scans: Sequence[Mapping[str, float]]) -> None:
        """metric: an overlap, such as the Dice. scans: the metrics of each scan alone."""
        overlap, defined, predicted = (
            np.array([scan.get(metric + end, math.nan) for scan in scans])
            for end in ("", DEFINED, PREDICTED)
        )
        ill = defined > 0
        for end, among, wrong, source in (
            (MISSED, ill, overlap == 0, overlap),
            (FALSE_FINDINGS, ~ill, predicted > 0, predicted),
        ):
            if np.isnan(defined).any() or np.isnan(source[among]).any():
                self.why_missing = "the task's metric does not tell this of each scan"
            else:
                cells = [among & wrong, among & ~wrong, ~among]
                self._add({metric + end: (among & wrong, among)}, cells)

    def _add(self, terms: Terms, cells: Sequence[Array]) -> None:
        """cells: the sets of examples whose sizes follow from these ratios."""
        least = self._allowed.min_per_cell
        assert least is not None
        counts = [len(np.unique(self._patients[cell])) for cell in cells]
        if any(0 < count < least for count in counts):
            self.why_missing = f"{SMALL_COUNT} {least} patients, the policy's min_per_cell"
            return
        for name, both in terms.items():
            ratio = self._rounded(*both)
            numbers = ratio.numerator, ratio.denominator, *ratio.products
            if not self._allowed.allows(name):
                self.why_missing = "may_leave of the policy's [evaluation] does not name them"
            elif max(map(abs, numbers)) > self._numbers.largest:
                self.why_missing = "a sum is beyond largest of the policy's [numbers]"
            else:
                self.ratios[name] = ratio

    def _rounded(self, above: Array, below: Array) -> Ratio:
        exact = ratio_of(np.bincount(self._patients, above), np.bincount(self._patients, below))
        rounded = self._numbers.rounded
        first, second, third = map(rounded, exact.products)
        return Ratio(
            numerator=exact.numerator if above.dtype == bool else rounded(exact.numerator),
            denominator=exact.denominator if below.dtype == bool else rounded(exact.denominator),
            # The exact number would show how many patients have examples of both outcomes.
            patients=round(np.mean(below) * len(np.unique(self._patients)))
            if below.dtype == bool
            else len(np.unique(self._patients)),
            products=(first, second, third),
        )
