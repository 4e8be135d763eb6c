"""The score of an evaluation, for comparing versions."""

from collections.abc import Mapping

from fluffle.schemas.messages import VALIDATION
from fluffle.schemas.metrics.criterion import criterion_of


def decision_metrics(metrics: Mapping[str, float]) -> Mapping[str, float]:
    """Returns the metrics that decisions use: the validation metrics, without their prefix. If
    there are no validation metrics, returns the test metrics.
    """
    found = {k.removeprefix(VALIDATION): v for k, v in metrics.items() if k.startswith(VALIDATION)}
    return found or metrics


def score_of(metrics: Mapping[str, float], best_by: str | None = None) -> float | None:
    """Returns a score, which is larger for better evaluations. Returns None if the metric that
    decides was not measured.

    Uses validation metrics if there are any. best_by: as in the experiment.
    """
    metrics = decision_metrics(metrics)
    criterion = criterion_of(best_by, metrics)
    value = criterion.value_in(metrics)
    return None if value is None else criterion.score(value)
