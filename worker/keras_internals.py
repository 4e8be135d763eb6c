"""Every private name of Keras that Fluffle uses. A new release of Keras may change these names.

This module does not import Keras.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any

from fluffle.worker.type_aliases import LossOrMetric, Tensor, Variable

if TYPE_CHECKING:
    import keras

_GLOBAL_STATE = "keras.src.backend.common.global_state"
_FLAT_METRICS = ("_flat_metrics", "_flat_weighted_metrics")
_SEED = "global_random_seed"


def hide_tensorflow() -> None:
    """Until other code imports TensorFlow, make Keras believe that it is missing. On JAX, Keras
    would otherwise import it to set seeds and to save a model, which takes over 400 MB.
    """
    from keras.src.utils.module_utils import tensorflow as lazy

    is_imported = property(lambda self: self.name in sys.modules)
    lazy.__class__ = type("TensorFlow", (type(lazy),), {"available": is_imported})


def layers_of(model: keras.Model) -> Sequence[keras.Layer]:
    """Returns the model and all its layers, including nested layers. Outer layers come first."""
    return list(model._flatten_layers())


def generated_name(layer: keras.Layer) -> str:
    """Returns the name that Keras gives the first layer of this class, such as ``conv2d``."""
    from keras.src.utils.naming import to_snake_case

    return str(to_snake_case(type(layer).__name__))


def name_counts() -> dict[str, int]:
    """Returns how often Keras has generated each name in this thread."""
    return dict(sys.modules[_GLOBAL_STATE].get_global_attribute("object_name_uids") or {})


def direct_layers_of(model: keras.Model) -> Sequence[keras.Layer]:
    """Returns the layers of a model, including its input layer, but without nested layers."""
    return list(model._flatten_layers(include_self=False, recursive=False))


def producer_of(tensor: keras.KerasTensor) -> keras.Layer:
    """Returns the layer whose output is this symbolic tensor."""
    return tensor._keras_history.operation


def arguments_of(layer: keras.Layer) -> dict[str, Any] | None:
    """Returns the arguments with which a layer was made; None unless all were simple values."""
    record = getattr(layer, "_auto_config", None)
    return None if record is None else dict(record.config)


def trainable_when_built(owner: keras.Layer | keras.Optimizer) -> Sequence[Variable]:
    """Returns the variables that an optimizer updates, or those of a layer that could be trained,
    even if they are frozen. Statistics are not among them.
    """
    return list(owner._trainable_variables)


def compiled_with(model: keras.Model) -> dict[str, Any]:
    """Returns the loss, the metrics and the loss weights as they were passed to ``compile``."""
    metrics = getattr(model._compile_metrics, "_user_metrics", None)
    weighted = getattr(model._compile_metrics, "_user_weighted_metrics", None)
    return {
        "loss": getattr(model._compile_loss, "_user_loss", None),
        "loss_weights": getattr(model._compile_loss, "_user_loss_weights", None),
        "metrics": metrics,
        "weighted_metrics": weighted,
    }


def metrics_of_output(model: keras.Model, place: int) -> list[keras.Metric]:
    """Returns the compiled metrics of one output. They exist only after their first batch."""
    groups = (getattr(model._compile_metrics, name, None) for name in _FLAT_METRICS)
    return [one for group in groups if group and group[place] for one in group[place].metrics]


def function_of(metric: keras.Metric) -> LossOrMetric | None:
    """Returns the function whose mean a metric computes, or None for other kinds of metrics."""
    return getattr(metric, "_fn", None)


def wrapper_maker(metric: keras.metrics.MeanMetricWrapper) -> partial[keras.Metric]:
    """Returns what makes this metric anew. Its configuration has only the name of its function."""
    kind: Callable[..., keras.Metric] = type(metric)
    return partial(kind, metric._fn, metric.name, metric.dtype, **metric._fn_kwargs)


def mask_of(outputs: Tensor) -> Tensor | None:
    """Returns which steps of a layer's outputs are no padding; None if they have no mask."""
    from keras.src.backend.common.masking import get_keras_mask

    return get_keras_mask(outputs)


def learning_rate_of(optimizer: keras.Optimizer) -> Variable | Tensor:
    """Returns the variable or the schedule that holds the learning rate, not the rate's value."""
    return optimizer._learning_rate


def clear_losses(model: keras.Model) -> None:
    """Forget the losses that layers have added in earlier calls."""
    model._clear_losses()


def statistics_shape_of(layer: keras.layers.Normalization) -> Sequence[int]:
    """Returns the shape in which the layer applies its mean and variance to inputs."""
    return list(layer._broadcast_shape)


def replace_function(metric: LossOrMetric, function: LossOrMetric) -> None:
    """Make a ``MeanMetricWrapper`` take the mean of another function of (targets, predictions)."""
    metric._fn = function


def as_loss(named: LossOrMetric) -> Any:
    """Returns the ``keras.Loss`` that ``compile`` makes of a name or a function."""
    import keras
    from keras.src.losses.losses import LossFunctionWrapper

    loss = keras.losses.get(named)
    return loss if isinstance(loss, keras.Loss) else LossFunctionWrapper(loss)


def loss_argument(loss: LossOrMetric, name: str) -> Any:
    """Returns a loss's argument, such as ``from_logits``; None if it has none. Since Keras 3.16,
    not every loss has its arguments as attributes.
    """
    return getattr(loss, name, getattr(loss, "_fn_kwargs", {}).get(name))


def keras_seed() -> int | None:
    """Returns the last argument of ``set_random_seed`` in this thread, if Keras has kept it."""
    state = sys.modules.get(_GLOBAL_STATE)
    return None if state is None else state.get_global_attribute(_SEED)


@contextmanager
def keeping_keras_seed() -> Iterator[None]:
    """After this context, ``keras_seed`` has the user's seed again, and not one of Fluffle."""
    seed = keras_seed()
    try:
        yield
    finally:
        if state := sys.modules.get(_GLOBAL_STATE):
            state.set_global_attribute(_SEED, seed)
