"""The results of a version on a site's held-out examples, and the message that shares them."""

import logging
from collections.abc import Mapping
from typing import NamedTuple

import numpy as np

from fluffle.schemas import Evaluation, GlobalModel, Tensors, UserError
from fluffle.schemas.metrics.site_metrics import ONE_SITE
from fluffle.schemas.tensors import Array
from fluffle.schemas.wire.auc_bins import AUC_BINS, AucBins
from fluffle.schemas.wire.field_types import MAX_METRIC
from fluffle.site.measurements.contribution import format_metric
from fluffle.site.policy.rules import OpenPolicy, SitePolicy
from fluffle.site.training_process.process import Interrupted
from fluffle.site.training_process.protocol import RowMarks
from fluffle.site.training_process.trainer_proxy import TrainerProxy
from fluffle.worker.services.evaluations import evaluation_of
from fluffle.worker.training.interface import LocalTrainer, Scope, ScoringTrainer

_log = logging.getLogger(__name__)

#: In this number of seconds, the log says only once why metrics are not shared.
_SAID_EVERY_S = 24 * 3600.0


class HeldOut(NamedTuple):
    """What a site has measured."""

    metrics: Mapping[str, float]
    #: 0 if the task does not say how many examples it has measured.
    examples: int
    #: None unless the policy shares them.
    auc_bins: AucBins | None = None
    #: Why these results do not count (``train_test_overlap.py``), or "".
    overlap: str = ""
    #: The number of patients in the examples, if the policy shares results.
    patients: int = 0

    def __str__(self) -> str:
        values = ", ".join(
            f"{name} {format_metric(name, value)}" for name, value in self.metrics.items()
        )
        count = f"{self.examples:,}" if self.examples else "the"
        return f"on {count} held-out examples: {values or 'no metrics'}"


def measure(trainer: TrainerProxy, weights: Tensors, scope: Scope, policy: SitePolicy) -> HeldOut:
    """Measure a version on the held-out examples. Raises: the errors of the trainer."""
    measured = HeldOut(*trainer.evaluate(weights, scope))
    if policy.evaluation is None:
        return measured
    measured = measured._replace(patients=trainer.patients(measured.examples))
    if (least := policy.evaluation.min_per_auc_bin) is None:
        return measured
    try:
        if "auc" not in measured.metrics:
            raise UserError("the task has no metric auc")
        scores, truth = finite_scores(trainer, weights, scope)
    except Interrupted:
        raise
    except UserError as error:  # the site still trains, and shares its metrics
        warn_of_no_bins(str(error))
        return measured
    return measured._replace(auc_bins=AucBins.of(scores, truth, least))


def finite_scores(trainer: LocalTrainer, weights: Tensors, scope: Scope) -> tuple[Array, Array]:
    """As ``ScoringTrainer.scores``, but all scores fit into a message."""
    assert isinstance(trainer, ScoringTrainer), "every trainer of a site has scores"
    scores, truth = trainer.scores(weights, scope)
    if not (abs(scores) < MAX_METRIC / 2).all():
        raise UserError("some scores are not numbers, or are far too large")
    return scores, truth


def patients_of(marks: RowMarks | None, examples: int) -> Array:
    """Returns the number of each test example's patient, in the order of their first examples."""
    if marks is None or not marks.are_groups or len(marks.test) != examples:
        return np.arange(examples)
    _, firsts, places = np.unique(marks.test, return_index=True, return_inverse=True)
    return np.asarray(np.argsort(np.argsort(firsts))[places])


def warn_of_no_bins(why: str) -> None:
    """Log why a run gets no AUC of all sites' examples."""
    _log.warning(
        f"no bins for the AUC of all sites are shared: {why}",
        extra={"kind": "no bins", "every_s": _SAID_EVERY_S},
    )


def shareable_evaluation(
    measured: HeldOut,
    model: GlobalModel,
    site: str,
    policy: SitePolicy,
) -> Evaluation | None:
    """Returns the message with a version's results; None if the site does not share them."""
    if not policy.shares_results(model.plan) or model.plan.task.holds_nothing_out:
        return None
    if isinstance(policy, OpenPolicy) and not measured.metrics:  # nobody has asked for any
        return None
    evaluation = evaluation_of(model, ONE_SITE + site, measured.metrics, measured.examples)
    why = measured.overlap or policy.objection_to_evaluation(measured.patients)
    if evaluation.diverged or not evaluation.metrics:
        why = "the task's results are missing, or are not numbers"
    if why:
        _log.warning(
            f"the metrics of held-out examples are not shared: {why}",
            extra={"kind": "not shared", "every_s": _SAID_EVERY_S},
        )
    return None if why else evaluation.model_copy(update={AUC_BINS: measured.auc_bins})
