"""Keeps a task's examples as tensors, and selects batches inside TensorFlow's graph."""

from __future__ import annotations

from functools import partial
from numbers import Number

import numpy as np
import tensorflow as tf

from fluffle.base.errors import printable
from fluffle.schemas import UserError
from fluffle.worker.aliases import Leaf, Nested, Tensor
from fluffle.worker.tasks.structure import mapped
from fluffle.worker.tasks.task import Task, examples_of
from fluffle.worker.tasks.weighting import weights_of


class Batches:
    """Selects examples of ``dataset()`` or ``test()`` for a batch. All trainers of a process
    share the examples.
    """

    def __init__(self, task: Task, part: str) -> None:
        """Raises: UserError if the examples cannot be tensors."""
        examples = examples_of(task, part)
        self._x, self._y = (mapped(partial(tensor, part=part), one) for one in examples)
        weights = weights_of(task, examples) if part == "dataset" else None
        self._weights = None if weights is None else tf.constant(weights)

    def take(self, indices: Tensor) -> tuple[Nested, ...]:
        """Returns the inputs x and the targets y of these examples. If examples have different
        weights, also returns the weights.
        """
        parts: tuple[Nested, ...] = (self._x, self._y)
        if self._weights is not None:
            parts = (*parts, self._weights)
        return tuple(mapped(lambda tensor: tf.gather(tensor, indices), part) for part in parts)

    def first(self, count: int) -> tuple[Nested, Nested]:
        """Returns (x, y) of the first examples."""
        x, y = (mapped(lambda tensor: tensor[:count], part) for part in (self._x, self._y))
        return x, y


def tensor(array: Leaf, part: str) -> Tensor:
    """Returns an array as a tensor. ``part`` is the method that returned the array, such as
    ``dataset``. Raises: UserError.
    """
    try:
        return tf.constant(array)
    except (ValueError, TypeError):
        _check_columns(array, part)
        raise UserError(
            f"{part}(): the examples do not have one shape. If the examples have different "
            "lengths, pad them to one length (keras.utils.pad_sequences), or use a stream, which "
            "pads each batch."
        ) from None


def _check_columns(array: Leaf, part: str) -> None:
    """Check that all columns of a table are numbers. Raises: UserError."""
    cells = np.asarray(array, object)
    if cells.ndim != 2:
        return
    names = getattr(array, "columns", range(cells.shape[1]))
    others = {
        name: value
        for name, column in zip(names, cells.T, strict=True)
        for value in [next((one for one in column if not isinstance(one, Number | np.bool_)), None)]
        if value is not None
    }
    if not others:
        raise UserError(
            f"{part}(): the columns have several types of numbers. Use x.astype('float32')."
        )
    name, value = next(iter(others.items()))
    if len(others) < cells.shape[1]:
        what = "text" if isinstance(value, str) else type(value).__name__
        raise UserError(
            f"{part}(): column {name!r} is {what} ('{printable(str(value), 40)}'), but other "
            "columns are numbers. Remove the column, or convert it: pandas.get_dummies(x, "
            "dtype='float32') converts words."
        )
