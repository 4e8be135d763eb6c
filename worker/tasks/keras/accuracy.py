"""Chooses the kind of accuracy where Keras would choose a wrong one.

Keras chooses by shapes alone. It takes several yes-or-no labels for one one-hot label, and compares
logits with 0.5.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

import numpy as np

from fluffle.worker.data.nested_arrays import is_structured
from fluffle.worker.keras_internals import loss_argument
from fluffle.worker.tasks.task import StreamedTask, Task, examples_of
from fluffle.worker.type_aliases import LossOrMetric

if TYPE_CHECKING:
    import keras


def default_accuracy(loss: LossOrMetric, model: keras.Model) -> LossOrMetric:
    """Returns the accuracy for a task that names no metrics."""
    if loss_argument(loss, "from_logits") and _outputs(model) == 1:
        return binary_accuracy(loss, "accuracy")
    return "accuracy"


def binary_accuracy(loss: LossOrMetric, name: str) -> LossOrMetric:
    """Returns a metric with the share of the yes-or-no labels that are right."""
    import keras

    threshold = 0.0 if loss_argument(loss, "from_logits") else 0.5
    return keras.metrics.BinaryAccuracy(threshold=threshold, name=name)


def has_several_labels(task: Task, model: keras.Model) -> bool:
    """Returns whether an example has several yes-or-no labels, and not one class. Call this only
    for a binary loss, with which both are usual.
    """
    if _outputs(model) == 1:
        return False
    # Of a stream, dataset() has only two examples.
    for part in ("test",) if isinstance(task, StreamedTask) else ("dataset", "test"):
        with suppress(Exception):  # a process that needs these examples gets the error later
            y = examples_of(task, part).y
            if is_structured(y) or np.ndim(y) < 2 or np.shape(y)[-1] < 2:
                return False
            labels = np.asarray(y)
            are_bits = ((labels == 0) | (labels == 1)).all()
            return bool(are_bits and (labels.sum(axis=-1) != 1).any())
    # Without examples, as when a model is exported, only the last layer can tell.
    activation = getattr(model.layers[-1], "activation", None) if model.layers else None
    return getattr(activation, "__name__", "") == "sigmoid"


def has_class_numbers(task: Task, model: keras.Model) -> bool:
    """Returns whether the model has an output for each class, and a target is a class's number."""
    if _outputs(model) in (None, 1):
        return False
    for part in ("dataset", "test"):
        with suppress(Exception):  # as in ``has_several_labels``
            shape = np.shape(examples_of(task, part).y)
            return len(shape) < len(model.output_shape) or shape[-1] == 1
    return False


def _outputs(model: keras.Model) -> int | None:
    """Returns the size of the last axis of the model's only output, or None if it is unknown."""
    shape = getattr(model, "output_shape", None)
    return shape[-1] if isinstance(shape, tuple) else None
