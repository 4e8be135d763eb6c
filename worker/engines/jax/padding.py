"""Finds out whether a short batch may be filled up with masked examples.

A mask hides examples only if the examples of a batch do not affect each other. They do in batch
normalisation, in a Dice loss or a Cox loss, and in any code that a user may write. So a trial
decides: the loss and the metrics of some examples must not depend on the padding.
"""

from typing import Any

import jax
import keras
import numpy as np

from fluffle.worker.data.nested_arrays import count_examples
from fluffle.worker.engines.jax.examples import Data
from fluffle.worker.engines.jax.program import Program, StepExamples
from fluffle.worker.keras_internals import layers_of
from fluffle.worker.tasks.keras.losses import ignores_class
from fluffle.worker.training.keras.building import BUILDING
from fluffle.worker.training.keras.local_state import recurrent_states

#: The most examples of the trial's batch, and of each of its two paddings.
_EXAMPLES = 16
#: Layers that begin at 0 would hide what follows them, so the trial moves all weights this much.
_MOVED = 0.02


def may_pad(model: keras.Model, program: Program, data: Data, unsent: list[Any]) -> bool:
    """Returns whether padding changes no result. unsent: the variables that are no weights."""
    size = min(_EXAMPLES, count_examples(data[0]) // 3)
    if size < 2 or _escapes_trial(model):
        return False
    rng = np.random.default_rng(0)
    chosen = rng.choice(count_examples(data[0]), 3 * size, replace=False)
    weights = [
        np.asarray(one) + rng.normal(0, _MOVED, one.shape).astype(one.dtype)
        for one in program.parameters
    ]

    def trial(weights: list[Any], data: Data) -> Any:
        own, *paddings = np.arange(3 * size).reshape(3, size)
        mask = np.arange(2 * size) < size
        padded = [StepExamples(data, np.append(own, one), mask, size) for one in paddings]
        # Dropout depends on the size of a batch, so only an evaluation compares two sizes.
        return (
            [program.of_batch(weights, unsent, batch, training=True) for batch in padded],
            [
                program.of_batch(weights, unsent, batch, training=False)
                for batch in (padded[0], StepExamples(data, own, None, size))
            ],
        )

    try:
        with BUILDING, jax.default_matmul_precision("highest"):
            pairs = jax.jit(trial)(weights, jax.tree.map(lambda array: array[chosen], data))
    except Exception:  # a training reports the errors of the task
        return False
    tolerance = 1e-5 if model.compute_dtype == "float32" else 1e-2
    return all(
        np.allclose(one, other, tolerance, atol=0)
        for first, second in pairs
        for one, other in zip(jax.tree.leaves(first), jax.tree.leaves(second), strict=True)
    )


def _escapes_trial(model: keras.Model) -> bool:
    """Returns whether padding could matter only later, or only with other examples."""
    layers = layers_of(model)
    has_state = bool(model.non_trainable_weights or recurrent_states(model))
    has_masks = any(
        getattr(one, "mask_zero", False) or isinstance(one, keras.layers.Masking) for one in layers
    )
    losses = [one for one in keras.tree.flatten(model.loss) if isinstance(one, keras.Loss)]
    return has_state or has_masks or any(map(ignores_class, losses))
