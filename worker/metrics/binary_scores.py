"""Keeps the scores of an evaluation with one yes-or-no outcome."""

import numpy as np

from fluffle.schemas import UserError
from fluffle.schemas.tensors import Array
from fluffle.worker.metrics.predictions import Predictions

#: Probabilities stay this far from 0 and 1, whose log-odds are infinite.
_LEAST = 1e-12


class ScoreCollector:
    """A ``MetricAccumulator`` takes this object like a metric, and gives it each batch."""

    def __init__(self) -> None:
        self._batches: list[tuple[Array, Array]] = []

    def add(self, batch: Predictions) -> None:
        """Raises: UserError if the batch has more than two classes, or several labels."""
        if batch.scores.shape[1] != (2 if batch.are_classes else 1):
            raise UserError("the task has more than two classes, or several labels")
        values = batch.scores.astype(np.float64)
        if batch.are_logits is False:
            both = values if batch.are_classes else np.hstack([1 - values, values])
            values = np.log(np.maximum(both, _LEAST))
        scores = values[:, 1] - values[:, 0] if values.shape[1] == 2 else values[:, 0]
        self._batches.append((scores, batch.truth.ravel() == 1))

    def arrays(self) -> tuple[Array, Array]:
        """Returns each row's log-odds, and whether it is positive."""
        if not self._batches:
            raise UserError("the evaluation has no outputs of the model")
        scores, truth = map(np.concatenate, zip(*self._batches, strict=True))
        return scores, truth
