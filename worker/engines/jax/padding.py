"""Finds out whether a short batch may be filled up with masked examples.

A mask hides examples only if the examples of a batch do not affect each other. They do in batch
normalisation, in a Dice loss or a Cox loss, and in any code that a user may write. So a trial
decides: the loss and the metrics of some examples must not depend on the padding. A trial sees only
a few targets, and a user's loss or metric may treat a rare one differently. Such a model is never
padded.
"""

import math
from functools import partial
from typing import Any

import jax
import keras
import numpy as np

from fluffle.worker.data.nested_arrays import count_examples
from fluffle.worker.engines.jax.examples import Data
from fluffle.worker.engines.jax.program import Program, StepExamples
from fluffle.worker.keras_internals import compiled_with, layers_of, wrapper_maker
from fluffle.worker.tasks.keras.losses import ignores_class
from fluffle.worker.training.keras.building import BUILDING
from fluffle.worker.training.keras.local_state import recurrent_states
from fluffle.worker.training.keras.variables import overrides_method

#: The most examples of the trial's batch, and of each of its two paddings.
_EXAMPLES = 16


def may_pad(model: keras.Model, program: Program, data: Data, unsent: list[Any]) -> bool:
    """Returns whether padding changes no result. unsent: the variables that are no weights."""
    size = min(_EXAMPLES, count_examples(data[0]) // 3)
    if size < 2 or _escapes_trial(model):
        return False
    rng = np.random.default_rng(0)
    chosen = rng.choice(count_examples(data[0]), 3 * size, replace=False)
    weights = [_moved(np.asarray(one), rng) for one in program.parameters]

    def trial(weights: list[Any], data: Data) -> Any:
        own, *paddings = np.arange(3 * size).reshape(3, size)
        rows = np.array([np.append(own, padding) for padding in paddings])

        def padded(indices: Any, training: bool = True) -> Any:
            batch = StepExamples(data, indices, np.arange(2 * size) < size, size)
            return program.of_batch(weights, unsent, batch, training)

        alone = program.of_batch(weights, unsent, StepExamples(data, own, None, size), False)
        # Dropout depends on the size of a batch, so only an evaluation compares two sizes.
        return jax.lax.map(padded, rows), padded(rows[0], training=False), alone

    try:
        with BUILDING, jax.default_matmul_precision("highest"):
            found = jax.jit(trial)(weights, jax.tree.map(lambda array: array[chosen], data))
    except Exception:  # a training reports the errors of the task
        return False
    trained, measured, alone = map(jax.tree.leaves, jax.device_get(found))
    # The same code has computed both paddings, so not even the rounding may differ.
    ignores_values = all(np.array_equal(*both) for both in trained)
    is_close = partial(np.allclose, rtol=1e-5 if model.compute_dtype == "float32" else 1e-2, atol=0)
    return ignores_values and all(map(is_close, measured, alone, strict=True))


def _moved(weight: np.ndarray, rng: np.random.Generator) -> np.ndarray:
    """Adds noise, because a layer that begins at 0 would hide what passes through it.

    The noise follows the fan-in, as initial weights do. With less, an effect could be lost in the
    rounding, and with more, the activations could saturate.
    """
    fan_in = max(1, math.prod(weight.shape[:-1]))
    return np.asarray(rng.normal(weight, 0.5 / math.sqrt(fan_in)), weight.dtype)


def _escapes_trial(model: keras.Model) -> bool:
    """Returns whether padding could matter only later, or only with other examples."""
    has_state = bool(model.non_trainable_weights or recurrent_states(model))
    has_masks = any(
        getattr(layer, "mask_zero", False) or isinstance(layer, keras.layers.Masking)
        for layer in layers_of(model)
    )
    compiled = compiled_with(model)
    readers = keras.tree.flatten([compiled[key] for key in ("loss", "metrics", "weighted_metrics")])
    reads_targets = any(map(_is_users, readers)) or any(
        overrides_method(model, name) for name in ("compute_loss", "compute_metrics")
    )
    ignores = any(isinstance(one, keras.Loss) and ignores_class(one) for one in readers)
    return has_state or has_masks or reads_targets or ignores


def _is_users(code: Any) -> bool:
    """Returns whether a loss or a metric is neither one of Keras nor one of Fluffle."""
    if type(code) is keras.metrics.MeanMetricWrapper:
        code = wrapper_maker(code).args[0]
    is_name = code is None or isinstance(code, str)
    return not (is_name or str(getattr(code, "__module__", "")).startswith(("keras.", "fluffle.")))
