"""Measures a model for the table of a paper, at a site or for a simulated client."""

import logging
import math
from collections.abc import Mapping
from dataclasses import replace

import numpy as np

from fluffle.schemas import Tensors, UserError
from fluffle.schemas.messages import VALIDATION
from fluffle.schemas.metrics.criterion import DEFINED
from fluffle.schemas.study.assessment import Findings, StandardError
from fluffle.schemas.tensors import Array
from fluffle.schemas.wire.auc_bins import AucBins
from fluffle.schemas.wire.field_types import MAX_METRIC
from fluffle.site.measurements.held_out_metrics import finite_scores, patients_of
from fluffle.site.measurements.shared_ratios import SharedRatios
from fluffle.site.policy.rules import SitePolicy
from fluffle.site.training_process.process import ChildLost, Interrupted
from fluffle.site.training_process.protocol import RowMarks
from fluffle.worker.metrics.standard_errors import (
    auc_with_error,
    jackknife_error,
    jackknife_samples,
)
from fluffle.worker.services.turn_answers import sanitise_metrics
from fluffle.worker.training.interface import LocalTrainer, Scope

_log = logging.getLogger(__name__)

#: Each group of the jackknife costs one evaluation. With 40, an error is known within about 11 %.
_GROUPS = 40
_LEAST_PATIENTS = 2
#: Keras approximates its AUC. A metric that is further from that of the scores is another one.
_SAME_AUC = 0.01

# The reasons leave the site, so none has a text of the task or a small count.
_NO_INTERVALS = "the site's policy has no intervals = true in [evaluation]"
_NO_CELLS = "the site's policy has no min_per_cell in [evaluation]"
_NO_SCORES = "the task gives no scores of one outcome with two classes"
_NO_PARTS = (
    "the task cannot measure a part of its test examples; evaluate() of an ArrayTask needs the "
    "argument test_indices"
)


def findings_of(
    trainer: LocalTrainer,
    weights: Tensors,
    scope: Scope,
    marks: RowMarks | None,
    policy: SitePolicy,
    threshold: float | None = None,
) -> Findings:
    """Returns what the policy lets leave. Raises: the errors of the trainer.

    marks: None if the task cannot list its examples. threshold: ``task.threshold``.
    """
    allowed = policy.evaluation
    assert allowed is not None, "a site that shares nothing need not measure"
    measured, examples = trainer.evaluate(weights, scope)
    patients = patients_of(marks, examples)
    if len(np.unique(patients)) < policy.min_held_out:
        least = f"{policy.min_held_out}, the policy's min_examples"
        return Findings(why_no_metrics=f"the task's test() has fewer patients than {least}")
    exact = {
        name: value
        for name, value in sanitise_metrics(measured).items()
        if allowed.allows(name) and not name.startswith(VALIDATION)
    }
    if not (metrics := policy.numbers.bounded(exact)):
        return Findings(why_no_metrics="no metric is a number that the site's policy lets leave")

    scored = _scores_and_truth(trainer, weights, scope, examples)
    errors: dict[str, StandardError] = {}
    why_no_errors = _NO_INTERVALS
    if allowed.intervals:
        errors, why_no_errors = _jackknife(trainer, weights, scope, patients)
        of_auc = auc_with_error(*scored, patients) if scored else None
        if of_auc and abs(of_auc[0] - exact.get("auc", math.inf)) < _SAME_AUC:
            errors["auc"] = of_auc[1]
    outcomes, why_no_outcomes = _outcomes(scored, policy)
    bins, why_no_bins = _bins(scored, policy)
    shared = SharedRatios(patients, policy)
    overlaps = [name.removesuffix(DEFINED) for name in metrics if name.endswith(DEFINED)]
    if allowed.min_per_cell is None:
        shared.why_missing = _NO_CELLS
    elif scored and outcomes is not None:  # the ratios tell the number of outcomes
        shared.add_scores(*scored, threshold)
    elif overlaps and not why_no_errors:
        scans = _of_each_example(trainer, weights, scope, examples)
        for name in overlaps:
            shared.add_scans(name, scans)
    else:
        shared.why_missing = why_no_errors if overlaps else why_no_outcomes
    return Findings(
        metrics=metrics,
        examples=examples,
        patients=len(np.unique(patients)) if allowed.intervals and examples else None,
        has_groups=marks is not None and marks.are_groups,
        errors={
            name: error.model_copy(update={"size": policy.numbers.rounded(error.size)})
            for name, error in errors.items()
            if name in metrics and error.size <= policy.numbers.largest
        },
        why_no_errors=why_no_errors,
        has_scores=scored is not None,
        outcomes=outcomes,
        why_no_outcomes=why_no_outcomes,
        bins=bins,
        why_no_bins=why_no_bins,
        ratios=shared.ratios,
        why_no_ratios=shared.why_missing,
    )


def _scores_and_truth(
    trainer: LocalTrainer, weights: Tensors, scope: Scope, examples: int
) -> tuple[Array, Array] | None:
    try:
        scores, truth = finite_scores(trainer, weights, scope)
    except ChildLost, Interrupted:
        raise
    except UserError as error:
        _log.debug(f"{_NO_SCORES}: {error}")
        return None
    return (scores, truth) if len(scores) == examples else None


def _jackknife(
    trainer: LocalTrainer, weights: Tensors, scope: Scope, patients: Array
) -> tuple[dict[str, StandardError], str]:
    """Returns the errors of the metrics that have one, and why there are none."""
    groups = min(_GROUPS, len(np.unique(patients)))
    if groups < _LEAST_PATIENTS:
        return {}, f"an interval needs {_LEAST_PATIENTS} or more patients"
    try:
        samples = [
            sanitise_metrics(trainer.evaluate(weights, replace(scope, test_indices=rest))[0])
            for rest in jackknife_samples(patients, groups)
        ]
    except ChildLost, Interrupted:
        raise
    except UserError as error:
        _log.warning(f"at most the AUC gets an interval: {error}", extra={"kind": "no intervals"})
        return {}, _NO_PARTS
    errors = {}
    for name in samples[0]:
        size = jackknife_error([sample.get(name, math.nan) for sample in samples])
        if size <= MAX_METRIC:
            errors[name] = StandardError(size=size, freedom=groups - 1)
    return errors, ""


def _of_each_example(
    trainer: LocalTrainer, weights: Tensors, scope: Scope, examples: int
) -> list[Mapping[str, float]]:
    try:
        return [
            trainer.evaluate(weights, replace(scope, test_indices=one))[0]
            for one in np.arange(examples, dtype=np.int32)[:, None]
        ]
    except ChildLost, Interrupted:
        raise
    except UserError as error:
        _log.warning(f"missed lesions and false findings are not counted: {error}")
        return [{}] * examples


def _outcomes(scored: tuple[Array, Array] | None, policy: SitePolicy) -> tuple[int | None, str]:
    allowed = policy.evaluation
    if allowed is None or not allowed.intervals:
        return None, _NO_INTERVALS
    if scored is None:
        return None, _NO_SCORES
    _, truth = scored
    least, key = allowed.min_per_auc_bin, "min_per_auc_bin"
    if least is None:
        least, key = policy.min_held_out, "min_examples"
    if min(truth.sum(), (~truth).sum()) < least:
        return None, _too_few(least, key)
    return int(truth.sum()), ""


def _bins(scored: tuple[Array, Array] | None, policy: SitePolicy) -> tuple[AucBins | None, str]:
    least = policy.evaluation.min_per_auc_bin if policy.evaluation else None
    if scored is None:
        return None, _NO_SCORES
    bins = AucBins.of(*scored, least or 0)
    if least is not None and bins.smallest < least:
        return None, _too_few(least, "min_per_auc_bin")
    if why := policy.objection_to_bins(bins):
        return None, why
    return bins.rounded(policy.numbers.rounded), ""


def _too_few(least: int, key: str) -> str:
    return f"one outcome has fewer examples than {least}, the policy's {key}"
