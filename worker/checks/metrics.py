"""Checks before a run whether a task's metrics can be sent, and whether they fit the experiment."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np

from fluffle.schemas import Experiment, UserError
from fluffle.schemas.fields import MAX_METRICS
from fluffle.worker.tasks.keras.losses import named_accuracy

if TYPE_CHECKING:
    pass


#: An evaluation adds at most this number of metrics about differences between clients.
_BY_CLIENT = 8


def check_metrics(metrics: dict[str, Any], experiment: Experiment | None) -> None:
    """Raises: UserError if these metrics cannot be sent, or if the experiment needs a metric that
    is missing.
    """
    by_client = experiment is not None and bool(experiment.evaluation.by_client)
    stops_by_accuracy = experiment is not None and experiment.experiment.target_accuracy is not None
    names: list[str] = []
    metrics = {"loss": 0.0} | metrics
    for name, value in metrics.items():
        size = int(np.prod(np.shape(value)))
        names += [name] if np.ndim(value) == 0 else [f"{name}_{i}" for i in range(size)]
    limit = MAX_METRICS - _BY_CLIENT * by_client
    if len(names) > limit:
        raise UserError(
            f"there are {len(names)} metrics, including the loss, but at most {limit} can be sent. "
            "If a metric returns one value for each class, give it average='macro'. Or export the "
            "model, and measure it yourself."
        )
    for name in names:
        if len(name) > 64:
            raise UserError(
                f"the name of the metric {name} has more than 64 characters. Give the metric a "
                "shorter name with name=…"
            )
    if stops_by_accuracy and "accuracy" not in named_accuracy(dict.fromkeys(names, 0.0)):
        raise UserError(
            "experiment.target_accuracy would never stop the run, because the task has no "
            f"accuracy metric (it has {', '.join(names) or 'none'}). Add 'accuracy' to metrics, "
            "or stop the run with experiment.patience, versions or max_minutes."
        )
