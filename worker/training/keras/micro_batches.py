"""Says how much each micro batch counts, so that the gradients add up to that of a whole batch.

A loss of Keras is a mean. It divides by the examples, by the places that a mask leaves, or by the
sum of the weights.
"""

import logging
from typing import Any

import keras
from keras import ops

from fluffle.base.logs import WarnOnce
from fluffle.schemas import UserError
from fluffle.worker.keras_internals import as_loss, mask_of
from fluffle.worker.tasks.keras.losses import ignores_class
from fluffle.worker.training.keras.variables import overrides_method
from fluffle.worker.type_aliases import Nested, Tensor

_say = WarnOnce(logging.getLogger(__name__), logging.INFO)

_KEY = "training.micro_batch_size"
_MEANS = ("sum_over_batch_size", "mean")
_BY_WEIGHT = "mean_with_sample_weight"


def check_losses(model: keras.Model, fixed_batch: int | None) -> None:
    """Raises: UserError if micro batches cannot give this compiled model a whole batch's step."""
    if fixed_batch is not None:
        raise UserError(f"the model accepts only batches of {fixed_batch} examples. Remove {_KEY}.")
    losses = _losses_of(model)
    allowed = _MEANS if len(losses) > 1 else (*_MEANS, _BY_WEIGHT)
    for loss in losses:
        if loss.reduction not in allowed:
            raise UserError(
                f"{_KEY} needs a mean, but the loss {loss.name} has the reduction "
                f"{loss.reduction!r}. Remove this key, or the loss's argument reduction."
            )


def divisor_of(model: keras.Model, y: Nested, predicted: Nested, weight: Tensor) -> Tensor | None:
    """Returns the number by which the model's loss divides; None if it divides by the examples.

    weight: as ``compute_loss`` gets it.
    """
    losses = _losses_of(model)
    outputs = keras.tree.flatten(predicted)
    if len(losses) > 1 or len(outputs) > 1:
        ignores = any(map(ignores_class, losses))
        if ignores or any(mask_of(output) is not None for output in outputs):
            raise UserError(f"{_KEY} does not support several outputs with masks. Remove this key.")
        return None
    targets = keras.tree.flatten(y)
    if overrides_method(model, "compute_loss") or not losses or len(targets) != 1:
        return _say_unknown_divisor()
    (loss,) = losses
    # Only the mask and the shape of these values are used, so a compiler leaves out the rest.
    values = loss.call(ops.cast(targets[0], loss.dtype), ops.cast(outputs[0], loss.dtype))
    if not len(values.shape):
        return _say_unknown_divisor()
    factors = [mask for mask in map(mask_of, (outputs[0], values)) if mask is not None]
    if loss.reduction == _BY_WEIGHT and weight is not None:
        factors.append(weight)
    if not factors:
        return None
    counts = ops.cast(factors[0], "float32")
    for factor in factors[1:]:
        counts *= ops.cast(factor, "float32")
    return ops.sum(counts)


def _losses_of(model: keras.Model) -> list[Any]:
    return [as_loss(loss) for loss in keras.tree.flatten(model.loss) if loss is not None]


def _say_unknown_divisor() -> Any:
    _say(  # most such losses are a mean
        f"With {_KEY}, Fluffle takes your loss as a mean over the examples, because your code "
        "makes one number of a batch. If it divides by something else, such as tokens, return a "
        "value for each place, and use a mask or ignore_class."
    )
