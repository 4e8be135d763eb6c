"""Warns before a run if a metric of a batch is no mean over examples, like an AUC or an F1 score.

The mean of such a metric over the batches is not its value for all examples.
"""

import math
import warnings
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress

import numpy as np
from numpy.typing import NDArray

from fluffle.schemas.metrics.criterion import NAMED
from fluffle.schemas.tensors import Array
from fluffle.worker.checks.logger import log
from fluffle.worker.data.nested_arrays import count_examples, labels_of
from fluffle.worker.tasks.task import Task, examples_of

#: Returns a metric of these outputs and targets.
OfBatch = Callable[[Array, Array], float]

#: The number of examples on which a metric is tried, and of those in a small batch.
_TRIED = 32
_SMALL = 4
#: By which share rounding may change a mean.
_TOLERANCE = 1e-3
_BROADCAST = (
    ". The function gets outputs of the shape (N, 1) and y of the shape (N,), so their product has "
    "N × N values. Unless it allows for this, pass y[:, None] as the targets"
)


def examples_to_try(task: Task) -> NDArray[np.int32]:
    """Returns some test examples, among them those of rare classes, sorted by class."""
    y = examples_of(task, "test").y
    labels = labels_of(y)
    if labels is None or labels.dtype.kind not in "iubf":
        return np.arange(min(_TRIED, count_examples(y)), dtype=np.int32)
    order = np.argsort(labels, kind="stable")
    place_in_class = np.arange(len(order)) - np.searchsorted(labels[order], labels[order])
    chosen = np.sort(np.argsort(place_in_class, kind="stable")[:_TRIED])
    return order[chosen].astype(np.int32)


def warn_about_batch_means(
    metrics: Mapping[str, OfBatch], outputs: Array, y: Array, named: Iterable[str] = NAMED
) -> None:
    """Log a warning for each metric whose value depends on the batch size."""
    if len(y) != len(outputs) or len(y) < _SMALL:
        return
    # An untrained model may predict the same for all examples, which hides the dependence.
    trials = (outputs, _random_like(outputs))
    is_column = outputs.shape == (len(y), 1) and y.ndim == 1
    for name, metric in metrics.items():
        with warnings.catch_warnings(action="ignore"):
            depends = any(_depends_on_size(metric, tried, y) for tried in trials)
        if depends:
            log.warning(
                f"the metric {name} changes with the batch size, so it is no mean, and the "
                "reported mean over batches is not its value for all examples. Wrap the function "
                f"in fl.over_all(…) among the task's metrics, or name one of these metrics: "
                f"{', '.join(named)}{_BROADCAST if is_column else ''}"
            )


def _depends_on_size(metric: OfBatch, outputs: Array, y: Array) -> bool:
    whole = _value(metric, outputs, y)
    if not math.isfinite(whole):
        return False
    batches = np.array_split(np.arange(len(y)), max(2, len(y) // _SMALL))
    mean = sum(_value(metric, outputs[one], y[one]) * len(one) for one in batches) / len(y)
    return not math.isclose(whole, mean, rel_tol=_TOLERANCE, abs_tol=1e-6)


def _value(metric: OfBatch, outputs: Array, y: Array) -> float:
    with suppress(Exception):  # an AUC is not defined for a batch of one class
        return float(metric(outputs.copy(), y.copy()))
    return math.nan


def _random_like(outputs: Array) -> Array:
    """Returns other outputs of the same kind: probabilities, or any numbers."""
    rng = np.random.default_rng(0)
    if outputs.dtype.kind != "f":
        return outputs
    are_shares = ((outputs >= 0) & (outputs <= 1)).all()
    drawn = rng.uniform(size=outputs.shape) if are_shares else rng.normal(size=outputs.shape)
    return drawn.astype(outputs.dtype)
