"""Finds out whether the newest version of a run is much worse than the best one, and why."""

import json
import math
from dataclasses import dataclass

from fluffle.aggregator.ledger.facts import totals
from fluffle.aggregator.ledger.facts.personal_models import keeps_layers
from fluffle.aggregator.ledger.facts.result import result_version
from fluffle.aggregator.ledger.reader import LedgerReader
from fluffle.aggregator.strategies.divergence_warnings import instability
from fluffle.aggregator.strategies.evaluation_score import decision_metrics
from fluffle.schemas import Experiment
from fluffle.schemas.metrics.criterion import RISES, criterion_of, metric_text
from fluffle.schemas.tables.update_steps import Noise

#: An accuracy, or a named metric such as the AUC, is much worse if it is this much below the best.
ACCURACY_DROP = 0.05
#: A loss is much worse if it is above the best loss by the first share of the best loss, and by the
#: second share of the run's progress. Without the second, losses near 0 would always be much worse.
#: The same holds for all metrics whose range is not known.
LOSS_RISE = 0.5
PROGRESS_LOST = 0.05
#: Chance explains a drop of the accuracy by up to this many standard errors.
STANDARD_ERRORS = 2.0

#: How the cause begins if the best version may not be the better one, also in stored summaries.
LOWER_LOSS = "But its loss is lower"
MISLEADS = f"{LOWER_LOSS}. To choose the best version by the loss, set experiment.best_by = 'loss'."


@dataclass(frozen=True)
class Decline:
    """The best version of a run, and the much worse result of the newest evaluated version."""

    #: The metric that decides, on validation examples if the run has them.
    metric: str
    best_version: int
    best: float
    last_version: int
    last: float
    #: The cause and the remedy, as sentences; "" if the run's settings show none.
    cause: str

    def __str__(self) -> str:
        last = metric_text(self.metric, self.last)
        best = metric_text(self.metric, self.best)
        return (
            f"Version {self.last_version} ({self.metric} {last}) is much worse than "
            f"version {self.best_version} ({best}). {self.cause}"
        ).rstrip()


def decline_of(ledger: LedgerReader) -> Decline | None:
    """Returns the run's decline; None if the newest evaluation is not much worse than the best, or
    is not that of the run's result.
    """
    best_entry = ledger.best()
    last_version, last_metrics = totals.newest_evaluation(ledger)
    if best_entry is None or last_version is None:
        return None
    if keeps_layers(ledger.experiment) or result_version(ledger) == best_entry[0]:
        return None
    best_version = best_entry[0]
    best = _measured(ledger, best_version)
    last = decision_metrics(last_metrics)
    best_by = ledger.best_by
    criterion = criterion_of(best_by, last)
    at_best = criterion.value_in(best)
    at_last = criterion.value_in(last)
    if at_best is None or at_last is None:
        return None
    if criterion.name == "accuracy":
        tolerated = max(ACCURACY_DROP, _by_chance(ledger, best_version, (at_best + at_last) / 2))
    elif RISES.get(criterion.name):
        tolerated = ACCURACY_DROP
    else:
        at_first = criterion.value_in(_measured(ledger, ledger.compared_from))
        progress = 0.0 if at_first is None else criterion.score(at_best - at_first)
        tolerated = max(LOSS_RISE * abs(at_best), PROGRESS_LOST * progress)
    if criterion.score(at_best - at_last) <= tolerated:
        return None
    has_lower_loss = last.get("loss", math.inf) < best.get("loss", -math.inf)
    cause = MISLEADS if has_lower_loss and best_by is None else _cause(ledger)
    if cause != MISLEADS and (table := _noisy_table(ledger.experiment)):
        cause = f"The noise of {table} may outweigh what the model learns. {cause}".rstrip()
    metric = criterion.name if criterion.name in last else f"mean {criterion.name} of the sites"
    return Decline(metric, best_version, at_best, last_version, at_last, cause)


def _measured(ledger: LedgerReader, version: int) -> dict[str, float]:
    """Returns the decisive metrics of the first evaluation at or after this version."""
    rows = ledger.query(
        "SELECT metrics FROM evaluations WHERE version >= ? ORDER BY version LIMIT 1", version
    )
    return dict(decision_metrics(json.loads(rows[0][0]))) if rows else {}


def _by_chance(ledger: LedgerReader, version: int, accuracy: float) -> float:
    """Returns by how much two accuracies may differ on the examples of this evaluation."""
    ((examples,),) = ledger.query(
        "SELECT MAX(examples) FROM evaluations WHERE version = ?", version
    )
    if not (examples and 0 < accuracy < 1):
        return 0.0
    return STANDARD_ERRORS * math.sqrt(2 * accuracy * (1 - accuracy) / examples)


def _noisy_table(experiment: Experiment) -> str | None:
    if experiment.dp_sgd:
        return "[dp_sgd]"
    if experiment.privacy and experiment.privacy.noise_multiplier:
        return "[privacy]"
    return "[[update]]" if any(isinstance(one, Noise) for one in experiment.update_steps) else None


def _cause(ledger: LedgerReader) -> str:
    """Returns the likely cause. Under the real clock, the staleness shows how many trained."""
    experiment = ledger.experiment
    if ledger.meta.get("clock") == "virtual":
        return instability(experiment, experiment.in_flight) or ""
    ((staleness,),) = ledger.query(
        "SELECT COALESCE(AVG(staleness), 0) FROM updates WHERE turn > 0 AND version IS NOT NULL"
    )
    # While a client trains, each other client that trains sends one update.
    at_once = min(experiment.in_flight, round((staleness + 0.5) * experiment.quorum) + 1)
    return instability(experiment, at_once) or ""
