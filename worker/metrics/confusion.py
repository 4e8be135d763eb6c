"""Counts how often each class was predicted for the examples of each true class."""

import numpy as np

from fluffle.schemas import UserError
from fluffle.schemas.tensors import Array
from fluffle.worker.metrics.binary_scores import ScoreCollector
from fluffle.worker.metrics.predictions import NO_THRESHOLD, Predictions

#: The counts of so many classes need 200 MB. A language model's vocabulary has many more.
_MAX_CLASSES = 5000


class ConfusionCounter(ScoreCollector):
    """Collects the predictions of an evaluation, as the named metrics make them."""

    #: Rows are true classes, and columns are predicted classes. None before the first batch.
    counts: Array | None = None

    def add(self, batch: Predictions) -> None:
        """Raises: UserError if the batch does not predict one class for each row."""
        scores, truth, are_logits = batch
        classes = max(2, scores.shape[1])
        if classes > _MAX_CLASSES:
            raise UserError(f"it would have {classes:,} rows and columns")
        if batch.are_classes:
            predicted = scores.argmax(axis=1)
        elif scores.shape[1] > 1:
            raise UserError("the task has several labels for each example")
        elif are_logits is None:
            raise UserError(NO_THRESHOLD)
        else:
            predicted = (scores.ravel() > (0.0 if are_logits else 0.5)).astype(np.intp)
        if self.counts is None:
            self.counts = np.zeros((classes, classes), np.int64)
        np.add.at(self.counts, (truth.ravel().astype(np.int64), predicted), 1)
