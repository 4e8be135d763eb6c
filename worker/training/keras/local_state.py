"""Makes a version's output depend only on the model's weights, and on no other state.

In Keras, the layer ``Normalization`` computes with constants. Its method ``adapt`` derives these
constants only once from the layer's weights. In Fluffle, the layer computes with the weights
themselves. In Keras, stateful recurrent layers continue from the state after the previous batch. In
Fluffle, each training and each evaluation starts with a state of zeros.
"""

from typing import Any

import keras

from fluffle.schemas import UserError
from fluffle.worker.keras_internals import layers_of, statistics_shape_of
from fluffle.worker.tasks.keras.clone import fixed_batch_size
from fluffle.worker.type_aliases import Variable


def read_statistics(model: keras.Model) -> None:
    """Make each adapted ``Normalization`` layer use its current weights in every computation. By
    default, such a layer uses constants, which it has computed from its weights only once.
    """
    for layer in layers_of(model):
        if isinstance(layer, keras.layers.Normalization) and layer.input_mean is None:
            kind = type(layer)
            layer.__class__ = type(kind.__name__, (_Reading, kind), {})


def use_statistics(model: keras.Model) -> None:
    """Make each ``Normalization`` layer compute its constants again, because its weights have
    changed.
    """
    for layer in layers_of(model):
        if isinstance(layer, keras.layers.Normalization):
            layer.finalize_state()


def reset_recurrent_states(model: keras.Model) -> None:
    """Set the states of stateful recurrent layers to zero. The function also works in compiled
    code.
    """
    for state in recurrent_states(model):
        state.assign(keras.ops.zeros_like(state.value))


def recurrent_states(model: keras.Model) -> list[Variable]:
    """Returns the state variables of stateful recurrent layers."""
    layers = [layer for layer in layers_of(model) if getattr(layer, "stateful", False)]
    return [state for layer in layers for state in keras.tree.flatten(layer.states or ())]


def fixed_batch(model: keras.Model, batch_size: int) -> int | None:
    """Returns the only batch size that the model accepts, or None if the model accepts any batch
    size.

    Raises: UserError if the model does not accept ``batch_size``.
    """
    whole = fixed_batch_size(model)
    if whole not in (None, batch_size):
        raise UserError(
            f"the model accepts only batches of {whole} examples. Set training.batch_size = "
            f"{whole}, not {batch_size}."
        )
    return whole


def _statistic(weight: str) -> property:
    """Returns a property that reads this weight, in the shape of the layer's inputs. Setting the
    property does nothing, since its value comes from the weight.
    """

    def read(layer: Any) -> Any:
        value = keras.ops.reshape(getattr(layer, weight), statistics_shape_of(layer))
        return keras.ops.cast(value, layer.compute_dtype)

    return property(read, lambda layer, value: None)


class _Reading:
    """A ``Normalization`` layer that always computes its mean and variance from its weights."""

    mean = _statistic("adapt_mean")
    variance = _statistic("adapt_variance")
