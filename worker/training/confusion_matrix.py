"""Confusion matrix of a classifier, counted on the test examples."""

from __future__ import annotations

from functools import partial
from itertools import chain
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from fluffle.schemas import Plan
from fluffle.worker.data.nested_arrays import labels_of, map_structure
from fluffle.worker.tasks.keras.clone import fixed_batch_size
from fluffle.worker.tasks.registry import load_task
from fluffle.worker.tasks.task import Task, examples_of
from fluffle.worker.training.model_trainer import batches_of, test_indices
from fluffle.worker.type_aliases import Nested

if TYPE_CHECKING:
    import keras

#: A matrix with more classes is too large to read.
MAX_CLASSES = 100


def confusion(model: keras.Model, plan: Plan) -> NDArray[np.int64] | None:
    """Returns the result of ``confusion_counts`` for the test examples. Returns None if the task is
    not a classification with one class for each example, or if the model's batch size is fixed.
    """
    task = load_task(plan)
    true = labels_of(examples_of(task, "test").y)
    if fixed_batch_size(model) is not None or true is None or true.dtype.kind not in "iu":
        return None
    indices = test_indices(plan, task)
    parts = (_outputs(model, task, part) for part in batches_of(indices))
    first = next(parts, None)
    shape: tuple[int, ...] = getattr(first, "shape", ())  # a list of outputs has no shape
    if len(shape) != 2 or not 2 <= shape[1] <= MAX_CLASSES:
        return None
    outputs = np.concatenate([np.asarray(one) for one in chain([first], parts)])
    return confusion_counts(true[indices], np.argmax(outputs, axis=1), shape[1])


def confusion_counts(
    true: NDArray[Any], predicted: NDArray[Any], classes: int, ignored: int = -1
) -> NDArray[np.int64] | None:
    """Returns how often each class was predicted for the examples of each true class, shape
    (classes, classes). Rows are true classes, and columns are predicted classes. Returns None if
    the labels are not of these classes, or if there are too many classes.

    ignored: a label that the loss leaves out. Like negative labels, it is not counted.
    """
    true = true.astype(np.int64)
    has_class = (true >= 0) & (true != ignored)
    if not (has_class.any() and true[has_class].max() < classes <= MAX_CLASSES):
        return None
    counts = np.zeros((classes, classes), np.int64)
    np.add.at(counts, (true[has_class], predicted[has_class]), 1)
    return counts


def _outputs(model: keras.Model, task: Task, indices: NDArray[np.int32]) -> Nested:
    x = map_structure(partial(np.take, indices=indices, axis=0), examples_of(task, "test").x)
    return model(task.preprocess(x), training=False)
