"""Optimizers inside the compiled training loop.

SGD (plain, momentum, Nesterov) and Adam use one TensorFlow kernel per variable and step, and get
the same numbers as Keras. Other optimizers run Keras's own code. Each ``reset`` starts with a
new state, because a state belongs to one client's turn.
"""

from collections.abc import Collection, Sequence
from typing import Any

import tensorflow as tf

from fluffle.schemas.tables.training import TrainingTable
from fluffle.worker.engines.tensorflow.gpu import counter
from fluffle.worker.training.keras.optimizers import build, make_keras_optimizer
from fluffle.worker.type_aliases import Gradient, Tensor, Variable


def make(table: TrainingTable, variables: Sequence[Variable]) -> _Fused | KerasOptimizer:
    """Returns the optimizer that the table ``[training]`` describes, for these Keras variables."""
    fused = {"sgd": FusedSgd, "adam": FusedAdam}.get(table.optimizer.lower())
    if fused is None or table.optimizer_parameters is not None:
        return KerasOptimizer(make_keras_optimizer(table), variables)
    return fused(table, variables)


class _Fused:
    """The base class of ``FusedSgd`` and ``FusedAdam``. Creates the optimizer's state, and applies
    the constraints of Keras variables.
    """

    #: As in ``KerasOptimizer``.
    copies: Collection[int] = ()

    def __init__(self, table: TrainingTable, variables: Sequence[Variable]) -> None:
        #: The learning rate of the next step, as a number or a tensor.
        self.learning_rate: Tensor = table.rate
        self._variables = variables
        #: All variables that the optimizer keeps between steps.
        self.variables: list[Variable] = []

    def finish(self) -> None:
        """Does nothing."""

    def reset(self) -> None:
        for slot in self.variables:
            slot.assign(tf.zeros_like(slot))

    def _slots(self) -> list[Variable]:
        return [tf.Variable(tf.zeros(v.shape, v.dtype), trainable=False) for v in self._variables]

    def apply(self, gradients: Sequence[Gradient]) -> None:
        for i, (variable, gradient) in enumerate(zip(self._variables, gradients, strict=True)):
            if gradient is not None:
                self._update(i, variable, gradient)
                if variable.constraint is not None:
                    variable.assign(variable.constraint(variable))

    def _update(self, i: int, variable: Variable, gradient: Gradient) -> None:
        """gradient: a tensor, or ``tf.IndexedSlices`` for an embedding."""
        raise NotImplementedError


class FusedSgd(_Fused):
    """Computes the same steps as keras.optimizers.SGD, but faster."""

    def __init__(self, table: TrainingTable, variables: Sequence[Variable]) -> None:
        super().__init__(table, variables)
        self._momentum = table.momentum
        self._nesterov = table.nesterov
        self.variables = self._velocities = self._slots() if table.momentum else []

    def _update(self, i: int, variable: Variable, gradient: Gradient) -> None:
        handle = variable.value.handle
        rate = tf.cast(self.learning_rate, gradient.dtype)
        is_on_cpu = variable.value.device.endswith("CPU:0")  # on a GPU, XLA needs fixed shapes
        if isinstance(gradient, tf.IndexedSlices) and is_on_cpu and not self._velocities:
            _subtract_rows(variable.value, rate, gradient)
            return
        gradient = tf.convert_to_tensor(gradient)
        if not self._velocities:
            tf.raw_ops.ResourceApplyGradientDescent(var=handle, alpha=rate, delta=gradient)
            return
        tf.raw_ops.ResourceApplyKerasMomentum(
            var=handle,
            accum=self._velocities[i].handle,
            lr=rate,
            grad=gradient,
            momentum=tf.cast(self._momentum, gradient.dtype),
            use_nesterov=self._nesterov,
        )


def _subtract_rows(variable: tf.Variable, rate: Tensor, gradient: tf.IndexedSlices) -> None:
    """Change only the rows of an embedding that the batch has used."""
    # Threads would subtract the gradients of a repeated token in any order.
    rows, places = tf.unique(gradient.indices)
    sums = tf.math.unsorted_segment_sum(gradient.values, places, tf.size(rows))
    tf.raw_ops.ResourceScatterSub(resource=variable.handle, indices=rows, updates=rate * sums)
    # After a scatter, TensorFlow would copy the whole embedding whenever a layer reads it.
    tf.raw_ops.DisableCopyOnRead(resource=variable.handle)


class FusedAdam(_Fused):
    """Computes the same steps as keras.optimizers.Adam with its defaults, but faster (Kingma and
    Ba 2014, arXiv 1412.6980).
    """

    _BETA_1 = 0.9
    _BETA_2 = 0.999
    _EPSILON = 1e-7

    def __init__(self, table: TrainingTable, variables: Sequence[Variable]) -> None:
        super().__init__(table, variables)
        self._momentums = self._slots()
        self._velocities = self._slots()
        self._step = counter()
        self.variables = [self._step, *self._momentums, *self._velocities]

    def apply(self, gradients: Sequence[Gradient]) -> None:
        step = tf.cast(self._step.assign_add(1), tf.float32)
        self._powers = tf.pow(self._BETA_1, step), tf.pow(self._BETA_2, step)
        super().apply(gradients)

    def _update(self, i: int, variable: Variable, gradient: Gradient) -> None:
        if isinstance(gradient, tf.IndexedSlices):
            self._update_rows(i, variable.value, gradient)
            return
        constants = {
            "beta1_power": self._powers[0],
            "beta2_power": self._powers[1],
            "lr": self.learning_rate,
            "beta1": self._BETA_1,
            "beta2": self._BETA_2,
            "epsilon": self._EPSILON,
        }
        tf.raw_ops.ResourceApplyAdam(
            var=variable.value.handle,
            m=self._momentums[i].handle,
            v=self._velocities[i].handle,
            grad=gradient,
            **{name: tf.cast(value, gradient.dtype) for name, value in constants.items()},
        )

    def _update_rows(self, i: int, variable: Variable, gradient: Gradient) -> None:
        """Update an embedding as Keras does on TensorFlow.

        If a batch contains a token several times, the token's row has several gradients. Keras
        squares these gradients first, and then adds the squares.
        """
        momentum = self._momentums[i]
        velocity = self._velocities[i]
        squares = tf.IndexedSlices(gradient.values**2, gradient.indices, gradient.dense_shape)
        for slot, found, beta in (
            (momentum, gradient, self._BETA_1),
            (velocity, squares, self._BETA_2),
        ):
            slot.assign_add((tf.convert_to_tensor(found) - slot) * (1 - beta))
        power_1, power_2 = (tf.cast(power, variable.dtype) for power in self._powers)
        rate = tf.cast(self.learning_rate, variable.dtype) * tf.sqrt(1 - power_2) / (1 - power_1)
        variable.assign_sub(momentum * rate / (tf.sqrt(velocity) + self._EPSILON))


class KerasOptimizer:
    """Uses an optimizer of keras.optimizers, for all optimizers except SGD and Adam."""

    def __init__(self, optimizer: Any, variables: Sequence[Variable]) -> None:
        """optimizer: a new optimizer, which is not built yet."""
        self._optimizer = optimizer
        self._variables = variables
        #: The positions in ``variables`` that ``reset`` sets to the model's current weights.
        self.copies = copies = build(optimizer, variables)
        self.variables: list[Variable] = list(optimizer.variables)
        #: The initial value of each variable, or the weight that it copies. Some optimizers'
        #: variables do not start at zero, such as the variables of Adagrad and Ftrl.
        self.starts = [
            variables[copies[place]] if place in copies else tf.identity(v.value)
            for place, v in enumerate(self.variables)
        ]

    @property
    def learning_rate(self) -> Variable:
        """The learning rate, as a Keras variable."""
        return self._optimizer.learning_rate

    @learning_rate.setter
    def learning_rate(self, value: Tensor) -> None:
        self._optimizer.learning_rate.assign(value)

    def reset(self) -> None:
        for variable, start in zip(self.variables, self.starts, strict=True):
            variable.assign(start)

    def finish(self) -> None:
        """Replace the weights by their averages if EMA is on, as at the end of ``fit``."""
        self._optimizer.finalize_variable_values(self._variables)

    def apply(self, gradients: Sequence[Gradient]) -> None:
        self._optimizer.apply(gradients, self._variables)
