"""Computes each training example's weight in the loss: its own weight times its class's weight."""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from fluffle.schemas import UserError
from fluffle.worker.data.nested_arrays import Examples, are_continuous, count_examples, labels_of
from fluffle.worker.tasks.task import Task
from fluffle.worker.type_aliases import Nested, Tensor


def weights_of(task: Task, examples: Examples) -> NDArray[np.float32] | None:
    """Returns each example's weight in the loss, or None if all are equal."""
    own = task.sample_weights()
    of_class = task.class_weight
    if own is None and of_class is None:
        return None
    total = count_examples(examples.y)
    weights = np.ones(total) if own is None else np.asarray(own, np.float64)
    if weights.shape != (total,):
        raise UserError(
            f"sample_weights() has shape {weights.shape}, but must have one number for each of "
            f"{total} examples"
        )
    if of_class is not None:
        weights = weights * _by_class(of_class, examples.y)
    if not (np.isfinite(weights).all() and (weights >= 0).all()):
        raise UserError(
            "sample_weights() or class_weight has a weight that is negative or not a number"
        )
    return weights.astype(np.float32)


def broadcast_weights(weights: Tensor, predicted: Nested) -> Tensor:
    """Returns the examples' weights in the shape that Keras needs for these predictions.
    ``weights`` has the shape (n,).

    All steps of a sequence get the weight of the sequence. For predictions of shape (n, steps,
    classes), the result therefore has the shape (n, 1).
    """
    more = len(getattr(predicted, "shape", ())) - 2
    if weights is None or len(weights.shape) > 1 or more < 1:
        return weights
    from keras import ops

    return ops.reshape(weights, (-1, *(1,) * more))


def _by_class(of_class: Any, y: Nested) -> NDArray[np.float64]:
    labels = labels_of(y)
    if labels is None or are_continuous(labels):
        raise UserError("class_weight needs one label for each example")
    for label in of_class:
        if isinstance(label, str) and not label.isdecimal():
            raise UserError(
                f"class_weight has the class {label!r}. Write the number of the class, such as "
                "{0: 1.0, 1: 2.5}"
            )
    known = {int(label): float(weight) for label, weight in dict(of_class).items()}
    classes, places = np.unique(labels, return_inverse=True)
    # As in Keras, a class without a weight has weight 1.
    return np.array([known.get(int(label), 1.0) for label in classes])[places]
