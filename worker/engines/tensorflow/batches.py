"""Keeps a task's examples as tensors, and selects batches inside TensorFlow's graph."""

from collections.abc import Callable
from functools import partial
from numbers import Number
from typing import Any

import numpy as np
import tensorflow as tf

from fluffle.base.errors import printable
from fluffle.schemas import UserError
from fluffle.worker.data.nested_arrays import count_examples, map_structure
from fluffle.worker.tasks.keras.sample_weights import weights_of
from fluffle.worker.tasks.task import Task, examples_of
from fluffle.worker.type_aliases import Leaf, Nested, Tensor


class TensorFlowBatches:
    """Selects examples of ``dataset()`` or ``test()`` for a batch. All trainers of a process
    share the examples.
    """

    def __init__(self, parts: tuple[Nested, ...], count: int) -> None:
        #: The inputs x and the targets y. If examples have different weights, also the weights.
        self.parts = parts
        self._count = count

    @staticmethod
    def of(task: Task, part: str) -> TensorFlowBatches:
        """Returns the examples of this method of the task. Raises: UserError if the examples cannot
        be tensors.
        """
        examples = examples_of(task, part)
        parts = [map_structure(partial(tensor, part=part), one) for one in examples]
        weights = weights_of(task, examples) if part == "dataset" else None
        if weights is not None:
            parts.append(tf.constant(weights))
        return TensorFlowBatches(tuple(parts), count_examples(examples.y))

    def __len__(self) -> int:
        return self._count

    def each(self, function: Callable[[Any], Any]) -> tuple[Nested, ...]:
        """Returns the function's result for each array, in the structure of ``parts``."""
        return tuple(map_structure(function, part) for part in self.parts)

    def placed(self, indices: Tensor) -> Tensor:
        """Returns the indices of an epoch in the form from which ``select`` takes slices."""
        return indices

    def select(self, indices: Tensor) -> Nested:
        """Returns what a step needs to take these examples. Here, it needs only the indices."""
        return indices

    def take(self, selection: Nested) -> tuple[Nested, ...]:
        """Returns the selected examples, in the structure of ``parts``."""
        return self.each(lambda tensor: tf.gather(tensor, selection))

    def first(self, count: int) -> tuple[Nested, Nested]:
        """Returns (x, y) of the first examples."""
        x, y = (map_structure(lambda tensor: tensor[:count], part) for part in self.parts[:2])
        return x, y


def size_of(selection: Nested) -> Tensor:
    """Returns the number of examples in a selection or a batch."""
    return tf.shape(tf.nest.flatten(selection)[-1])[0]


def tensor(array: Leaf, part: str) -> Tensor:
    """Returns an array as a tensor. ``part`` is the method that returned the array, such as
    ``dataset``.
    """
    try:
        return tf.constant(array)
    except ValueError, TypeError:
        _check_columns(array, part)
        raise UserError(
            f"{part}(): the examples do not have one shape. If the examples have different "
            "lengths, pad them to one length (keras.utils.pad_sequences), or use a stream, which "
            "pads each batch."
        ) from None


def _check_columns(array: Leaf, part: str) -> None:
    """Check that all columns of a table are numbers."""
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
