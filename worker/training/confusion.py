"""Confusion matrix of a classifier, counted on the test examples."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from fluffle.schemas import Plan
from fluffle.worker.aliases import Nested
from fluffle.worker.data.structure import labels_of, mapped
from fluffle.worker.tasks.keras.clone import batch_of
from fluffle.worker.tasks.registry import load_task
from fluffle.worker.tasks.task import Task, examples_of
from fluffle.worker.training.model_trainer import EVALUATION_BATCH, test_indices

if TYPE_CHECKING:
    import keras

#: A matrix with more classes is too large to read.
MAX_CLASSES = 100


def confusion(model: keras.Model, plan: Plan) -> NDArray[np.int64] | None:
    """Returns the result of ``counted`` for a Keras model. None if its batch size is fixed."""
    if batch_of(model) is not None:
        return None
    return counted(plan, partial(_outputs, model, load_task(plan)))


def counted(
    plan: Plan,
    outputs_of: Callable[[NDArray[np.int32]], Nested],
    batch: int = EVALUATION_BATCH,
    ignored: int = -1,
) -> NDArray[np.int64] | None:
    """Returns how often each class was predicted for the test examples of each true class, shape
    (classes, classes). Rows are true classes, and columns are predicted classes. Returns None if
    the task is not a classification with one class for each example, or if it has too many classes.

    outputs_of: returns the model's outputs for at most ``batch`` test examples. ignored: a label
    that the loss leaves out. Like negative labels, it is not counted.
    """
    task = load_task(plan)
    indices = test_indices(plan, task)
    true = labels_of(examples_of(task, "test").y)
    if true is None or true.dtype.kind not in "iu":
        return None
    true = true[indices].astype(np.int64)
    has_class = (true >= 0) & (true != ignored)
    indices = indices[has_class]
    true = true[has_class]
    if not len(indices):
        return None
    first = outputs_of(indices[:1])
    shape: tuple[int, ...] = getattr(first, "shape", ())  # a list of outputs has no shape
    if len(shape) != 2 or not 2 <= shape[1] <= MAX_CLASSES:
        return None
    counts = np.zeros((shape[1], shape[1]), np.int64)
    if true.max(initial=0) >= shape[1]:
        return None
    starts = range(0, len(indices), batch)
    parts = [indices[start : start + batch] for start in starts]
    predicted = np.concatenate([np.asarray(outputs_of(part)) for part in parts])
    np.add.at(counts, (true, np.argmax(predicted, axis=1)), 1)
    return counts


def _outputs(model: keras.Model, task: Task, indices: NDArray[np.int32]) -> Nested:
    x = mapped(partial(np.take, indices=indices, axis=0), examples_of(task, "test").x)
    return model(task.preprocess(x), training=False)
