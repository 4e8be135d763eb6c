"""The results on validation examples by which a halving or a tuning compares a sweep's runs.

``chooser`` is "halving" or "tuning", for the messages.
"""

import json
import logging
import math
from collections.abc import Sequence
from pathlib import Path

from fluffle.aggregator.ledger.facts.personal_models import summarise_own_models
from fluffle.aggregator.ledger.facts.result import result_evaluation
from fluffle.aggregator.ledger.facts.totals import counted_by_version, newest_evaluation
from fluffle.aggregator.ledger.view import open_ledger
from fluffle.aggregator.strategies.evaluation_score import decision_metrics, score_of
from fluffle.base.logs import warn
from fluffle.results.completion import is_finished
from fluffle.schemas import Experiment, UserError
from fluffle.schemas.messages import VALIDATION
from fluffle.schemas.metrics.criterion import Criterion, criterion_of
from fluffle.sweeps.planned_run import PlannedRun

_log = logging.getLogger(__name__)


def check_one_metric(cells: Sequence[PlannedRun], chooser: str = "halving") -> None:
    """Raises: UserError if the scores of these runs would be values of different metrics."""
    metrics = {cell.resolved.experiment.experiment.best_by or "accuracy" for cell in cells}
    if len({Criterion.of(metric) for metric in metrics}) > 1:
        raise UserError(
            f"{chooser.capitalize()} ranks all settings by one metric, but their "
            "experiment.best_by differs. Set this key to the same metric for all settings."
        )


def check_validates(experiment: Experiment, chooser: str) -> None:
    """Raises: UserError if the experiment's keys rule out results on validation examples."""
    if experiment.task.clients and experiment.task.validation == 0:
        raise UserError(
            f"{chooser.capitalize()} compares settings on validation examples, but "
            "task.validation = 0 holds out no examples. Remove this key, and Fluffle holds out a "
            "tenth of the training examples."
        )
    if experiment.task.clients and not experiment.evaluation.every_updates:
        raise UserError(
            f"{chooser.capitalize()} compares evaluations, but evaluation.every_updates = 0 turns "
            "them off. Set this key to 1 or more."
        )


def score(folder: Path, chooser: str = "halving") -> float | None:
    """Returns the result's score on validation examples (larger is better); None after a failure.

    Raises: UserError if the run measured nothing on validation examples.
    """
    if not is_finished(folder):
        return None
    with open_ledger(folder) as ledger:
        _, metrics = result_evaluation(ledger)
        best_by = ledger.best_by
        if summarise_own_models(ledger):
            warn(
                _log,
                f"{chooser.capitalize()} ranks {folder.name} by its global model, because the "
                "clients' own models are not measured on validation examples. To compare these, "
                f"remove {chooser}.",
            )
    if not metrics:
        return None
    if not any(name.startswith(VALIDATION) for name in metrics):
        raise UserError(
            f"The run in {folder} has no results on validation examples, and {chooser} needs them "
            "to compare settings. In an ArrayTask, return validation_accuracy or validation_loss "
            "from evaluate(). To any other task, add a method validation()."
        )
    found = score_of(metrics, best_by)
    return found if found is not None and math.isfinite(found) else None


def criterion_in(folder: Path) -> Criterion:
    """Returns the metric of a run's ``score``."""
    with open_ledger(folder) as ledger:
        return criterion_of(ledger.best_by, decision_metrics(newest_evaluation(ledger)[1]))


def seconds_to(folder: Path, target: float) -> float | None:
    """Returns the time until a run had this accuracy on validation examples; None if it never had.

    Raises: UserError if the run has not measured this accuracy.
    """
    name = f"{VALIDATION}accuracy"
    with open_ledger(folder) as ledger:
        evaluations = [(version, json.loads(text)) for version, text, *_ in ledger.evaluations()]
        if not any(name in metrics for _, metrics in evaluations):
            raise UserError(
                f"The run in {folder} has no {name}, so it has no time to a target accuracy. "
                "Remove --tune-for time, or let the task measure the accuracy."
            )
        enough = [version for version, metrics in evaluations if metrics.get(name, 0) >= target]
        return counted_by_version(ledger)[min(enough)][1] if enough else None
