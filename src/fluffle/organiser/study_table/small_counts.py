"""Keeps the small counts that the table of patients withholds out of a study's other tables.

A site's assessments leave under other limits, so the organiser may know a count that must not be
printed. Each site's ``min_count`` decides. A count is not printed if it is small, or if a small one
would follow by a subtraction, also from the table of patients. Nor is a figure printed that
has such a count as its numerator or denominator, because its digits and its interval give it away.

So these figures are missing in all formats, for the site and for the totals that include it:

- Without the outcomes: accuracy, sensitivity, specificity, observed / expected, recall, precision,
  F1, and the ROC and calibration curves.
- Without the right or wrong predictions: sensitivity and specificity, unless the bins give an
  estimate without a small count. The accuracy is missing if all wrong predictions together, or all
  right ones, are few. If they are few only in one fold's line, all folds lack the accuracy, and the
  sites keep it.
- Without the scans with a lesion: missed lesions, false findings, the interval of a Dice, and the
  mean over sites.
- Without the patients and examples: all of the above, and the Brier score. Of the totals, only the
  AUC and the slope can stay.

The main metric then has only three digits, also in CSV and JSON. An AUC that rests on a single
patient with an outcome is left out, because its missing interval would show this.

If a site withholds its table or its outcomes without a reason, as under a privacy budget, these
counts are treated as small. If its policy shares no table of patients, the limits in its
``[evaluation]`` apply instead, and a regression hides counts below 10.
"""

from collections.abc import Iterable, Iterator, Sequence

import numpy as np

from fluffle.organiser.study_table.confidence_intervals import is_one_of
from fluffle.organiser.study_table.roc_and_calibration import BinnedScores
from fluffle.organiser.study_table.secondary_metrics import AT_THRESHOLD
from fluffle.schemas.metrics.criterion import DEFINED
from fluffle.schemas.study.assessment import FALSE_FINDINGS, MISSED, Findings
from fluffle.schemas.study.patient_table import ColumnSummary, PatientSummary
from fluffle.schemas.study.requests import NEEDS_UPGRADE, is_on_purpose
from fluffle.site.measurements import patient_summary
from fluffle.site.measurements.shared_ratios import SMALL_COUNT

#: A site's table of patients, its refusal, or None if it was not asked.
Answer = PatientSummary | str | None
#: The counts that no column has: of right and wrong predictions, and of masks that are not empty.
CELLS, MASKS = "cells", "masks"
#: The count of wrong predictions in all classes together.
MISTAKES = "mistakes"
#: For each count, the names of the figures that are ratios with it. A model often predicts a rare
#: outcome for nobody, and its accuracy then gives the outcomes.
_OF_OUTCOMES = "sensitivity|specificity|recall|precision|f1|observed_to_expected|accuracy"
_OF_MASKS = "missed|false_findings|defined"
_RATIOS = {
    CELLS: "sensitivity|specificity",
    MASKS: _OF_MASKS,
    MISTAKES: "accuracy",
    "outcomes": _OF_OUTCOMES,
    "examples": f"{_OF_OUTCOMES}|{_OF_MASKS}|brier",
}


def withheld_counts(folds: Sequence[Findings], answer: Answer, is_external: bool) -> set[str]:
    """Returns which of a site's "patients", "examples" and "outcomes" must not be printed."""
    everything = {"patients", "examples", "outcomes"}
    if not isinstance(answer, PatientSummary):
        return everything if is_tiny(answer) else set()
    least = answer.min_count
    sizes = [one.patients or one.examples for one in folds]
    others = answer.patients - (max(sizes) if is_external else sum(sizes))
    if any_small([*sizes, others], least):
        return everything
    if any(map(may_be_rare, answer.summaries.values())):
        return {"outcomes"}
    for one in folds:
        if one.outcomes is not None and _has_small_part(one, [one.outcomes], least):
            return {"outcomes"}
    return set()


def small_parts(
    folds: Sequence[Findings], answer: Answer, is_external: bool, metric: str, limit: float | None
) -> Iterator[str]:
    """Yields ``CELLS``, ``MASKS`` and ``MISTAKES`` if a site's line would give such a small count.

    limit: the risk from which a prediction is positive.
    """
    if not isinstance(answer, PatientSummary):
        return
    bins = [one.bins for one in folds if one.bins]
    if limit is not None and bins and not all(AT_THRESHOLD[0] in one.ratios for one in folds):
        # The bins' estimate is close to the count, and often rounds to it.
        ratios = BinnedScores(bins).ratios(limit, 1)
        for one in map(ratios.__getitem__, AT_THRESHOLD):
            cells = np.array([one.numerator, one.denominator - one.numerator])
            models = len(bins) if is_external else 1
            if any_small([*cells.round(6) / models], answer.min_count):
                yield CELLS
    masks = [round(one.examples * one.metrics.get(metric + DEFINED, 0)) for one in folds]
    if any_small([max(masks) if is_external else sum(masks)], answer.min_count):
        yield MASKS
    models = sum(metric in one.metrics for one in folds) if is_external else 1
    if any_small([count / models for count in _right_and_wrong(folds, metric)], answer.min_count):
        yield MISTAKES


def small_parts_of_folds(
    sites: Iterable[Sequence[Findings]], answers: Iterable[Answer], metric: str
) -> set[str]:
    """Returns the counts that the line of no fold may give, because they are small in one fold.

    The other folds could be subtracted from the total.
    """
    least = max((one.min_count for one in answers if isinstance(one, PatientSummary)), default=0)
    counts = [n for fold in zip(*sites, strict=True) for n in _right_and_wrong(fold, metric)]
    return {MISTAKES} if any_small(counts, least) else set()


def _right_and_wrong(findings: Sequence[Findings], metric: str) -> list[int]:
    """Returns the numbers of right and wrong predictions, if the metric gives them."""
    measured = [one for one in findings if metric in one.metrics]
    if not (measured and is_ratio_with({MISTAKES}, metric)):
        return []
    right = round(sum(one.examples * one.metrics[metric] for one in measured))
    return [right, sum(one.examples for one in measured) - right]


def is_ratio_with(counts: set[str], figure: str) -> bool:
    """Returns whether one of these counts is a part of the figure's numerator or denominator."""
    return any(is_one_of(_RATIOS[count], figure) for count in counts & _RATIOS.keys())


def without_small_shares(one: Findings, answer: Answer) -> Findings:
    """Drops the exact counts of right and wrong predictions if one is small, as a site does."""
    shares = {
        name: [ratio.numerator, ratio.denominator - ratio.numerator]
        for name, ratio in one.ratios.items()
        if name in AT_THRESHOLD or name.endswith((MISSED, FALSE_FINDINGS))
    }
    if isinstance(answer, PatientSummary):
        is_small = any(_has_small_part(one, parts, answer.min_count) for parts in shares.values())
    else:
        is_small = bool(shares) and is_tiny(answer)
    if not is_small:
        return one
    ratios = {name: ratio for name, ratio in one.ratios.items() if name not in shares}
    why = f"{SMALL_COUNT} the min_count of the policy's [patient_table]"
    return one.model_copy(update={"ratios": ratios, "why_no_ratios": why})


def without_auc_of_one(one: Findings, answer: Answer) -> Findings:
    """An AUC needs one patient with each outcome, and its interval needs two. So an AUC without
    this interval is dropped, as if nobody had the outcome.
    """
    hides_one = answer.min_count > 1 if isinstance(answer, PatientSummary) else is_tiny(answer)
    if not (hides_one and one.has_scores and one.patients is not None) or "auc" in one.errors:
        return one
    metrics = {name: value for name, value in one.metrics.items() if name != "auc"}
    return one.model_copy(update={"metrics": metrics})


def is_tiny(answer: str | None) -> bool:
    """Returns whether a site may be too small for a table, so that any of its counts may be small.

    Only a known reason rules this out. A site with a privacy budget gives none.
    """
    if answer is None or answer == NEEDS_UPGRADE:
        return False
    return patient_summary.SMALL_SITE in answer or not is_on_purpose(answer)


def may_be_rare(column: ColumnSummary) -> bool:
    """Returns whether a column may be withheld because an outcome is rare."""
    return not column.cells and column.why not in (patient_summary.NOT_NAMED, patient_summary.SMALL)


def any_small(counts: Sequence[float], least: int) -> bool:
    """Returns whether a count is above 0, but below this limit."""
    return any(0 < count < least for count in counts)


def _has_small_part(one: Findings, parts: Sequence[float], least: int) -> bool:
    """parts: numbers of examples. Only the site knows their patients, and checks them itself."""
    return any_small([*parts, one.examples - sum(parts)], least)
