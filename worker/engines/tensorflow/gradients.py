"""Computes gradients as Keras's ``fit`` does, with loss scaling if the model computes in
float16.

Micikevicius et al.: Mixed Precision Training, arXiv 1710.03740, section 3.2, with the rule of
``keras.optimizers.LossScaleOptimizer``. The loss is multiplied by s. If a step's gradients are not
finite, the step is skipped, and s is halved. After 2,000 good steps in a row, s is doubled. Each
training starts again with the initial s.
"""

from collections.abc import Sequence
from typing import Any

import tensorflow as tf

from fluffle.schemas import UserError
from fluffle.worker.engines.tensorflow.gpu import counter
from fluffle.worker.engines.tensorflow.schedules import LocalOptimizer
from fluffle.worker.type_aliases import Gradient, Tensor, Variable

_FIRST_SCALE = 2.0**15
_GROWS_AFTER = 2000


def gradients_of(tape: tf.GradientTape, loss: Tensor, values: Sequence[Variable]) -> list[Gradient]:
    """Returns a gradient for each value. If the loss does not depend on a value, its gradient is
    None.
    """
    found: list[Gradient] = tape.gradient(loss, values)
    if all(gradient is None for gradient in found):
        raise UserError(
            "no gradient: the loss does not depend on any trainable weight of the model. Common "
            "causes are stop_gradient, rounding, argmax and NumPy functions."
        )
    return found


class LossScaled(LocalOptimizer):
    """The optimizer for a model with the policy mixed_float16. Applies gradients of the scaled
    loss.
    """

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._scale = tf.Variable(_FIRST_SCALE, trainable=False)
        self._good = counter()

    def scaled(self, loss: Tensor) -> Tensor:
        """Returns the loss multiplied by the scale."""
        return loss * tf.cast(self._scale, loss.dtype)

    def reset(self) -> None:
        """Reset the scale and the optimizer."""
        super().reset()
        self._scale.assign(_FIRST_SCALE)
        self._good.assign(0)

    def apply(self, gradients: Sequence[Gradient]) -> None:
        """Apply one step. If the scaled gradients are not finite, skip the step and use a
        smaller scale.
        """
        # The scale is a power of two, so multiplying by its inverse is exact.
        unscaled = [
            None if g is None else tf.math.scalar_mul(tf.cast(1 / self._scale, g.dtype), g)
            for g in gradients
        ]
        dense = [tf.convert_to_tensor(g) for g in unscaled if g is not None]
        finite = [tf.reduce_all(tf.math.is_finite(g)) for g in dense]
        apply = super().apply

        def step() -> Tensor:
            apply(unscaled)
            grows = self._good.assign_add(1) >= _GROWS_AFTER
            larger = tf.where(tf.math.is_finite(self._scale * 2), self._scale * 2, self._scale)
            self._scale.assign(tf.where(grows, larger, self._scale))
            return self._good.assign(tf.where(grows, tf.zeros_like(self._good), self._good))

        def leave_out() -> Tensor:
            self._scale.assign(self._scale / 2)
            return self._good.assign(0)

        tf.cond(tf.reduce_all(finite), step, leave_out)
