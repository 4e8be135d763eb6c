"""Checks before a run whether the JAX engine supports the plan and the model, and chooses how many
clients train together.
"""

import math

import jax
import keras

from fluffle.schemas import Plan, UserError
from fluffle.worker.keras_internals import layers_of
from fluffle.worker.tasks.array_task import ArrayTask
from fluffle.worker.tasks.task import StreamedTask, Task
from fluffle.worker.training.algorithms.base import Algorithm
from fluffle.worker.training.keras.variables import overrides_method, tables_of

_ENGINE = "training.engine = 'jax'"
_INSTEAD = "remove training.engine to use TensorFlow"

#: By default, the models of all lanes on a CPU have at most this many values together. Larger
#: models train faster alone, because their lanes do not fit into a processor's cache.
_IN_CACHE = 2_000_000
#: On a GPU, the lanes may take this part of the free memory. A lane needs about so many bytes for
#: each weight and each output of a layer, with gradients and the optimizer's state.
_SHARE = 0.25
_BYTES_PER_VALUE = 24
_LANES_ON_CPU = 8
_LANES_ON_GPU = 256


def check_plan(plan: Plan) -> None:
    """Check that the JAX engine supports this plan."""
    if plan.training.steps:
        raise UserError(f"{_ENGINE} does not support training.steps: {_INSTEAD}")


def check_algorithm(plan: Plan, algorithm: Algorithm) -> None:
    """Check that a user's algorithm declares that it works on JAX."""
    if "jax" not in algorithm.engines:
        raise UserError(
            f"{_ENGINE}: the algorithm {plan.training.algorithm!r} works only with TensorFlow. "
            "Remove training.engine to use TensorFlow, or write the algorithm with keras.ops and "
            "set engines = ('tensorflow', 'jax')"
        )


def check_task(task: Task) -> None:
    """Check that the task has a Keras model, and examples in memory."""
    if isinstance(task, ArrayTask):
        raise UserError(f"{_ENGINE}: an ArrayTask trains with its own code: {_INSTEAD}")
    if isinstance(task, StreamedTask):
        raise UserError(f"{_ENGINE}: a StreamedTask is not supported: {_INSTEAD}")


def check_supported(model: keras.Model) -> None:
    """Check that the JAX engine trains this model correctly."""
    own = next((m for m in ("train_step", "test_step") if overrides_method(model, m)), None)
    if own is not None:
        raise UserError(f"{_ENGINE} does not support a model with its own {own}: {_INSTEAD}")
    if model.dtype_policy.name == "mixed_float16":
        raise UserError(f"{_ENGINE} does not support loss scaling (mixed_float16): {_INSTEAD}")
    for v in model.weights:
        if v.dtype in ("float64", "int64", "uint64"):
            raise UserError(
                f"{_ENGINE} does not support the dtype {v.dtype} of {v.path}: {_INSTEAD}"
            )
    if tables_of(model) is not None:
        raise UserError(f"{_ENGINE} does not support look-up layers: {_INSTEAD}")


def convolves_on_cpu(model: keras.Model) -> bool:
    """Returns whether the model has convolutions that run on a CPU. Several trainings of such a
    model never share a program, because the CPU's caches are too small for them.
    """
    return _convolves(model) and jax.default_backend() == "cpu"


def default_lanes(model: keras.Model, batch_size: int, free_bytes: int | None) -> int:
    """Returns how many clients train together if the plan does not say.

    free_bytes: the free memory of the GPU; None on a CPU.
    """
    weights = int(model.count_params())
    if free_bytes is None:
        return min(_LANES_ON_CPU, max(1, _IN_CACHE // weights))
    values = weights + batch_size * (_outputs_of(model) or 0)
    return min(_LANES_ON_GPU, max(1, int(_SHARE * free_bytes) // (_BYTES_PER_VALUE * values)))


def _outputs_of(model: keras.Model) -> int | None:
    """Returns how many values all layers compute for one example. Returns None if Keras does not
    know their shapes, as in a subclass of ``keras.Model``.
    """
    try:
        outputs = keras.tree.flatten([layer.output for layer in model.layers])
    except AttributeError, ValueError:
        return None
    shapes = [output.shape[1:] for output in outputs]
    if any(None in shape for shape in shapes):
        return None
    total = sum(math.prod(shape) for shape in shapes)
    for inner in (layer for layer in model.layers if isinstance(layer, keras.Model)):
        if (values := _outputs_of(inner)) is None:
            return None
        total += values
    return int(total)


def is_slower(model: keras.Model) -> bool:
    """Returns whether this engine trains the model more slowly than TensorFlow. On CPUs, this is
    true for depthwise convolutions, as the table in benchmarks/engines/README.md shows.
    """
    names = [type(layer).__name__ for layer in layers_of(model)]
    by_channel = any("Depthwise" in name or "Separable" in name for name in names)
    return by_channel and convolves_on_cpu(model)


def _convolves(model: keras.Model) -> bool:
    return any("Conv" in type(layer).__name__ for layer in layers_of(model))
