"""The metrics that a task can name. They have the values that scikit-learn computes.

Of two classes, class 1 is the positive one. For more classes, or for several yes-or-no labels, a
metric is the mean over them (``average="macro"``). Only the AUC keeps the outputs of all examples.

The AUC leaves out classes without examples. If the examples have only one class, the evaluation has
no AUC.
"""

import math
from collections.abc import Collection

import numpy as np

from fluffle.schemas import UserError
from fluffle.schemas.tensors import Array
from fluffle.worker.metrics.predictions import NO_THRESHOLD, Predictions

#: A smaller probability counts as this one, as in Keras's cross-entropy.
_LEAST = 1e-7
#: The metrics that depend on which class is the positive one.
OF_POSITIVE = ("recall", "precision", "f1")


class NamedMetrics:
    """Adds up batches for some of the named metrics."""

    def __init__(self, names: Collection[str], positive: int | None = None) -> None:
        """positive: the one class that counts in ``OF_POSITIVE``, in place of the default."""
        self._positive = positive
        self._names = names
        #: For each class or label: how often it was rightly predicted, predicted, and true.
        self._counts: Array | None = None
        self._rows = 0
        self._are_classes = True
        self._has_nan = False
        self._surprise = 0.0
        self._ranked: list[tuple[Array, Array]] = []

    def add(self, batch: Predictions) -> None:
        """Add the rows of a batch."""
        if batch.are_logits is None and set(self._names) != {"auc"}:
            raise UserError(NO_THRESHOLD)
        counts = _counts_of(batch)
        self._counts = counts if self._counts is None else self._counts + counts
        self._rows += len(batch.truth)
        self._are_classes = batch.are_classes
        self._has_nan = self._has_nan or bool(np.isnan(batch.scores).any())
        with np.errstate(all="ignore"):  # the outputs of a diverged model are infinite
            if "perplexity" in self._names:
                self._surprise += _cross_entropy_sum(batch)
            if "auc" in self._names:
                self._ranked.append(_auc_inputs(batch))

    def value(self, name: str) -> float:
        """Returns a metric over all rows; NaN if it is not defined for them."""
        if self._counts is None or not self._rows or self._has_nan:
            return math.nan
        if name == "perplexity":
            with np.errstate(over="ignore"):
                return float(np.exp(self._surprise / self._rows))
        if name == "auc":
            scores, truth = map(np.concatenate, zip(*self._ranked, strict=True))
            return _mean(np.array([*map(_auc, scores.T, truth.T, strict=True)]))
        if name == "accuracy":  # of classes, where Keras's own would count ignored targets
            return float(self._counts[0].sum() / self._rows)
        if name == "balanced_accuracy":
            return self._balanced_accuracy(*self._counts)
        right, predicted, true = self._averaged(self._counts)
        whole = {"precision": predicted, "recall": true, "f1": (predicted + true) / 2}[name]
        return _mean(np.nan_to_num(_share(right, whole)))

    def _averaged(self, counts: Array) -> Array:
        """Returns the counts of the classes or labels over which a metric is the mean."""
        if self._positive is not None:
            return self._of_class(counts, self._positive)
        if not self._are_classes:
            return counts
        return counts[:, 1:] if counts.shape[1] == 2 else counts[:, counts.any(axis=0)]

    def _of_class(self, counts: Array, number: int) -> Array:
        if not self._are_classes:
            if counts.shape[1] > 1:
                raise UserError(
                    "this task has several labels for each example. Omit task.positive."
                )
            right, predicted, true = counts
            of_no = self._rows - np.array([predicted + true - right, predicted, true])
            counts = np.hstack([of_no, counts])
        if number >= counts.shape[1]:
            raise UserError(f"task.positive must be a class from 0 to {counts.shape[1] - 1}")
        return counts[:, [number]]

    def _balanced_accuracy(self, right: Array, predicted: Array, true: Array) -> float:
        recalls = _share(right, true)
        if self._are_classes:
            return _mean(recalls)
        of_no = _share(self._rows - true - predicted + right, self._rows - true)
        return _mean(np.nanmean([recalls, of_no], axis=0))


def _counts_of(batch: Predictions) -> Array:
    scores, truth, are_logits = batch
    if not batch.are_classes:
        is_set = scores > (0.0 if are_logits else 0.5)
        return np.array([one.sum(axis=0) for one in (is_set & truth, is_set, truth)])
    predicted = scores.argmax(axis=1)
    classes = (truth[predicted == truth], predicted, truth)
    return np.array([np.bincount(one, minlength=scores.shape[1]) for one in classes])


def _cross_entropy_sum(batch: Predictions) -> float:
    """Returns the sum of the rows' cross-entropies."""
    scores, truth, are_logits = batch
    if batch.are_classes:
        rows = np.arange(len(truth))
        if are_logits:
            return float(-_log_softmax(scores)[rows, truth].sum(dtype=np.float64))
        of_truth = scores[rows, truth] / scores.sum(axis=1)
        return float(-np.log(np.maximum(of_truth, _LEAST)).sum(dtype=np.float64))
    if are_logits:
        each = np.logaddexp(0, np.where(truth, -scores, scores))
    else:
        each = -np.log(np.maximum(np.where(truth, scores, 1 - scores), _LEAST))
    return float(each.mean(axis=1).sum(dtype=np.float64))


def _auc_inputs(batch: Predictions) -> tuple[Array, Array]:
    """Returns scores and truth values, with a column for each AUC."""
    scores, truth, are_logits = batch
    if not batch.are_classes:
        return scores, truth
    classes = scores.shape[1]
    scores = _log_softmax(scores.astype(np.float64)) if are_logits else scores
    first = 1 if classes == 2 else 0
    return scores[:, first:], truth[:, None] == np.arange(first, classes)


def _log_softmax(logits: Array) -> Array:
    shifted: Array = logits - logits.max(axis=1, keepdims=True)
    shifted -= np.log(np.exp(shifted).sum(axis=1, keepdims=True))
    return shifted


def _auc(scores: Array, truth: Array) -> float:
    """Returns how often a positive has a higher score than a negative. A tie counts half."""
    negatives = np.sort(scores[~truth])
    positives = scores[truth]
    if not (len(negatives) and len(positives)):
        return math.nan
    below = np.searchsorted(negatives, positives, "left")
    not_above = np.searchsorted(negatives, positives, "right")
    return float((below + not_above).mean() / (2 * len(negatives)))


def _share(part: Array, whole: Array) -> Array:
    """Returns NaN where the whole is 0."""
    shares: Array = np.divide(part, whole, out=np.full(len(part), np.nan), where=whole > 0)
    return shares


def _mean(values: Array) -> float:
    """Returns the mean of the values that are defined."""
    defined = values[~np.isnan(values)]
    return float(defined.mean()) if len(defined) else math.nan
