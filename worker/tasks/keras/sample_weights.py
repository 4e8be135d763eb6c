"""Computes each training example's weight in the loss: its own weight times its class's weight."""

from typing import Any

import numpy as np
from numpy.typing import NDArray

from fluffle.base.errors import printable
from fluffle.schemas import UserError
from fluffle.worker.data.alignment import description_of
from fluffle.worker.data.declared_classes import names_of
from fluffle.worker.data.nested_arrays import Examples, are_continuous, count_examples, labels_of
from fluffle.worker.tasks.task import Task, examples_of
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
        weights = weights * _by_class(task, examples.y)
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


def check_weighted_classes(task: Task, y: NDArray[Any], outputs: int) -> None:
    """Raises: UserError if ``class_weight`` has a class that neither the model nor y has."""
    for number in _numbered(task):
        if not (0 <= number < max(2, outputs) or (y == number).any()):
            raise _unknown_class(task, number)


def _by_class(task: Task, y: Nested) -> NDArray[np.float64]:
    labels = labels_of(y)
    if labels is None or are_continuous(labels):
        raise UserError("class_weight needs one label for each example")
    known = _numbered(task)
    classes, places = np.unique(labels, return_inverse=True)
    # As in Keras, a class without a weight has weight 1.
    return np.array([known.get(int(label), 1.0) for label in classes])[places]


def _numbered(task: Task) -> dict[int, float]:
    """Returns ``class_weight`` by the classes' numbers. Its keys are all names, or all numbers."""
    given: dict[Any, float] = {} if task.class_weight is None else dict(task.class_weight)
    names = _names(task) if given else ()
    if all(key in names for key in given):
        return {names.index(key): float(weight) for key, weight in given.items()}
    for key in given:
        if not (key.isdecimal() if isinstance(key, str) else key == int(key)):
            if key not in names:
                raise _unknown_class(task, key)
            raise UserError("class_weight has both names and numbers of classes. Write only names.")
    return {int(key): float(weight) for key, weight in given.items()}


def _names(task: Task) -> tuple[str, ...]:
    return names_of(task.classes) or description_of(examples_of(task, "dataset")).classes or ()


def _unknown_class(task: Task, key: object) -> UserError:
    remedy = "Write the number of the class, from 0 on, such as {0: 1.0, 1: 2.5}"
    if names := _names(task):
        remedy = f"Write the name of a class in quotes, one of {printable(repr([*names]), 200)}"
    return UserError(f"class_weight has the class {key!r}. {remedy}.")
