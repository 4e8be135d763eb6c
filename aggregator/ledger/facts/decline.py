"""Finds out whether the newest version of a run is much worse than the best one, and why."""

from __future__ import annotations

import json
from dataclasses import dataclass

from fluffle.aggregator.ledger.facts import sums
from fluffle.aggregator.ledger.reader import LedgerReader
from fluffle.aggregator.strategies.scores import decisive
from fluffle.aggregator.strategies.stability import instability

#: An accuracy that is this much below the best one is much worse.
ACCURACY_DROP = 0.05
#: A loss is much worse if it is above the best loss by the first share of the best loss, and by the
#: second share of the run's progress. Without the second, losses near 0 would always be much worse.
LOSS_RISE = 0.5
PROGRESS_LOST = 0.05

_OTHER_CAUSES = (
    "training.learning_rate may be too high, the model may overfit, or a client may send bad "
    "updates."
)


@dataclass(frozen=True)
class Decline:
    """The best version of a run, and the much worse result of the newest evaluated version."""

    #: "accuracy" or "loss", on validation examples if the run has them.
    metric: str
    best_version: int
    best: float
    last_version: int
    last: float
    #: The likely cause and the remedy, as sentences.
    cause: str

    def __str__(self) -> str:
        form = ".1%" if self.metric == "accuracy" else ".4g"
        return (
            f"Version {self.last_version} ({self.metric} {self.last:{form}}) is much worse than "
            f"version {self.best_version} ({self.best:{form}}). {self.cause}"
        )


def decline_of(ledger: LedgerReader) -> Decline | None:
    """Returns the run's decline; None if the newest evaluation is not much worse than the best."""
    best_entry = ledger.best()
    last_version, last_metrics = sums.newest_evaluation(ledger)
    if best_entry is None or last_version is None:
        return None
    if ledger.experiment.keeps_weights:  # the global model is not the result
        return None
    best_version = best_entry[0]
    best = _measured(ledger, best_version)
    last = decisive(last_metrics)
    metric = "accuracy" if "accuracy" in last else "loss"
    if metric not in best or metric not in last:
        return None
    if metric == "accuracy":
        tolerated = ACCURACY_DROP
        lost = best[metric] - last[metric]
    else:
        progress = _measured(ledger, 0).get(metric, best[metric]) - best[metric]
        tolerated = max(LOSS_RISE * abs(best[metric]), PROGRESS_LOST * progress)
        lost = last[metric] - best[metric]
    if lost <= tolerated:
        return None
    return Decline(metric, best_version, best[metric], last_version, last[metric], _cause(ledger))


def _measured(ledger: LedgerReader, version: int) -> dict[str, float]:
    """Returns the decisive metrics of the first evaluation at or after this version."""
    rows = ledger.query(
        "SELECT metrics FROM evaluations WHERE version >= ? ORDER BY version LIMIT 1", version
    )
    return dict(decisive(json.loads(rows[0][0]))) if rows else {}


def _cause(ledger: LedgerReader) -> str:
    """Returns the likely cause. Under the real clock, the staleness shows how many trained."""
    experiment = ledger.experiment
    if ledger.meta.get("clock") == "virtual":
        return instability(experiment, experiment.in_flight) or _OTHER_CAUSES
    ((staleness,),) = ledger.query(
        "SELECT COALESCE(AVG(staleness), 0) FROM updates WHERE turn > 0 AND version IS NOT NULL"
    )
    # While a client trains, each other client that trains sends one update.
    at_once = min(experiment.in_flight, round((staleness + 0.5) * experiment.quorum) + 1)
    return instability(experiment, at_once) or _OTHER_CAUSES
