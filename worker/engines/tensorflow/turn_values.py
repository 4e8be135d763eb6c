"""Values in TensorFlow's graph. For each training, the algorithm sets them anew."""

from collections.abc import Sequence
from functools import cached_property

import numpy as np
import tensorflow as tf

from fluffle.schemas import Tensors
from fluffle.worker.training.algorithms.base import Given, check_shape
from fluffle.worker.type_aliases import Tensor, Variable


class ValuesOfTurn:
    """Holds the arrays that ``Algorithm.before`` returned, the weights at the start of the
    training, and the sums of ``Context.add``.
    """

    def __init__(self, weights: Sequence[Variable]) -> None:
        self._weights = weights
        self._given: dict[str, list[Variable]] = {}
        self._sums: dict[str, Variable] = {}

    @property
    def variables(self) -> list[Variable]:
        """The variables that ``give`` sets."""
        return [variable for given in self._given.values() for variable in given]

    def given(self, name: str) -> list[Tensor]:
        """Returns the tensors that ``Algorithm.before`` returned under this name."""
        return [variable.value() for variable in self._given[name]]

    @cached_property
    def base(self) -> list[Variable]:
        """The values that the trainable weights had at the start of this training."""
        with tf.init_scope():
            return [_variable(v.value) for v in self._weights]

    def give(self, given: Given) -> None:
        """Set the arrays that ``before`` returned. Raises: ValueError if a shape has changed."""
        if self._given and self._given.keys() != given.keys():
            raise ValueError("before() must return the same names in every turn")
        for name, arrays in given.items():
            if name not in self._given:
                self._given[name] = [_variable(array) for array in arrays]
            for variable, array in zip(self._given[name], arrays, strict=True):
                variable.assign(array)

    def add(self, name: str, value: Tensor) -> None:
        """As ``Context.add``."""
        value = tf.cast(value, tf.float32)
        first: Tensor = self._sums.get(name, value)
        check_shape(name, value.shape, first.shape)
        if name not in self._sums:
            with tf.init_scope():
                self._sums[name] = _variable(tf.zeros(value.shape))
        self._sums[name].assign_add(value, read_value=False)

    def take_sums(self) -> Tensors:
        """Returns the sums of ``add``, which then begin at 0 again."""
        sums: Tensors = {name: np.array(total) for name, total in self._sums.items()}
        for total in self._sums.values():
            total.assign(tf.zeros_like(total))
        return sums

    def begin(self) -> None:
        """Store the current weights as ``base`` for the next training."""
        if "base" in self.__dict__:
            for base, variable in zip(self.base, self._weights, strict=True):
                base.assign(variable.value)


def _variable(value: Tensor) -> Variable:
    return tf.Variable(value, trainable=False)
