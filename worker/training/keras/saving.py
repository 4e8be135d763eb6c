"""Saves the global model as a Keras model.

A task's ``preprocess`` is code, and not part of the Keras model. So a ``.keras`` file needs
preprocessed inputs, whereas a SavedModel takes raw inputs.
"""

import gc
import json
import logging
import zlib
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any
from weakref import WeakKeyDictionary

import keras
import numpy as np

from fluffle.schemas import Plan, Tensors
from fluffle.schemas.tensors import spec, spec_mismatch
from fluffle.worker.data.nested_arrays import map_structure
from fluffle.worker.tasks.keras.losses import compile_model
from fluffle.worker.tasks.registry import load_task
from fluffle.worker.tasks.task import Task, examples_of
from fluffle.worker.training.algorithms.registry import own_model
from fluffle.worker.training.keras.building import seeded_model
from fluffle.worker.training.keras.local_state import use_statistics
from fluffle.worker.training.keras.optimizers import make_keras_optimizer
from fluffle.worker.training.keras.variables import (
    overrides_method,
    parameters_of,
    spec_of,
    tables_of,
    weights_of,
)
from fluffle.worker.training.keras.weight_groups import select_weights
from fluffle.worker.type_aliases import Leaf

_log = logging.getLogger(__name__)
#: The models that the user has got, with a checksum of each weight by the id of its variable.
_returned: WeakKeyDictionary[keras.Model, dict[int, int]] = WeakKeyDictionary()


def keras_model(plan: Plan, weights: Tensors, state: Tensors | None = None) -> keras.Model:
    """Returns the task's Keras model with these weights, compiled with the task's loss and
    metrics.

    state: the state of a client, if the model should have the client's personal weights. The
    model's optimizer is the same as on clients. Raises: ValueError if ``weights`` do not fit the
    model; UserError.
    """
    task = load_task(plan)
    build = partial(seeded_model, task, plan.seed)  # the same seed as in every trainer
    return compile_as_client(with_weights(build(), plan, weights, state, build), task, plan)


def with_weights(
    model: keras.Model,
    plan: Plan,
    weights: Tensors,
    state: Tensors | None,
    build: Callable[[], keras.Model] | None = None,
) -> keras.Model:
    """Assign the weights to the model; returns the model. Raises: as ``keras_model``.

    build: as for ``select_weights``.
    """
    travel = select_weights(plan.weights, model, build)
    if state is not None:
        weights = own_model(plan, state, weights)
    if travel is not None:
        weights = travel.inward(weights, state)
    if wrong := spec_mismatch(spec(weights), spec_of(model)):
        raise ValueError(f"these weights do not fit the model of {plan.task.name}: {wrong}")
    tables = tables_of(model)
    if tables is not None and not np.array_equal(tables, [*weights.values()][-1]):
        raise ValueError(
            f"the look-up layers of {plan.task.name} have different entries in this process than "
            "in the run"
        )
    for name, variable in weights_of(model).items():
        variable.assign(weights[name])
    use_statistics(model)
    _warn_if_overwritten(model)
    return model


def note_returned(model: keras.Model) -> None:
    """Note that the user gets this model, and so must be told if another one changes it."""
    _returned[model] = {id(one): _checksum(one) for one in weights_of(model).values()}


def _warn_if_overwritten(model: keras.Model) -> None:
    """Models may share weights that no version changes, such as those of a teacher."""

    def changed(sums: dict[int, int]) -> list[str]:
        return [v.path for v in model.weights if id(v) in sums and sums[id(v)] != _checksum(v)]

    if not any(map(changed, _returned.values())):
        return
    gc.collect()  # a dropped model stays until then, because it refers to itself
    for earlier, sums in [*_returned.items()]:
        if paths := changed(sums):
            del _returned[earlier]
            _log.warning(
                "A model that run.model or run.model_of returned earlier now has other weights, "
                f"because the function that makes the model uses the same weight {paths[0]} at "
                "each call. Make the layers inside this function."
            )


def _checksum(variable: keras.Variable) -> int:
    return zlib.crc32(np.asarray(variable.value).tobytes())


def compile_as_client(model: keras.Model, task: Task, plan: Plan) -> keras.Model:
    """Compile the model as clients do; returns the model."""
    if model.compiled and overrides_method(model, "train_step"):  # the model has its own optimizers
        return model
    optimizer = make_keras_optimizer(plan.training)
    optimizer.build(parameters_of(model))  # otherwise Keras warns when the file is loaded
    compile_model(task, model, optimizer)
    return model


def save(model: keras.Model, plan: Plan, path: Path, inputs: Any = None) -> None:
    """Write the model to a ``.keras`` file, or to a folder as a TensorFlow SavedModel.

    The SavedModel's endpoint ``serve`` takes inputs in the form that ``Task.test`` returns.
    inputs: their types, as in ``ExampleFacts``. Default: the task reads its test examples.
    """
    if path.suffix == ".keras":
        temporary = path.with_name(f".{path.name}.partial.keras")
        model.save(temporary)
        temporary.replace(path)
        return
    task = load_task(plan)
    archive = keras.export.ExportArchive()
    archive.track(model)
    signature = [_input_of(task, inputs)]
    archive.add_endpoint("serve", lambda x: model(task.preprocess(x), training=False), signature)
    archive.write_out(str(path), verbose=False)


def _input_of(task: Task, inputs: Any) -> Any:
    import tensorflow as tf

    def described(text: str) -> tf.TensorSpec:
        dtype, bracket, shape = text.partition("[")
        return tf.TensorSpec([None, *json.loads(bracket + shape)], dtype)

    if isinstance(inputs, str | dict):  # JSON does not distinguish a list from a tuple
        return tf.nest.map_structure(described, inputs)

    def spec_of(array: Leaf) -> tf.TensorSpec:
        x = tf.convert_to_tensor(array[:1])
        return tf.TensorSpec([None, *x.shape[1:]], x.dtype)

    return map_structure(spec_of, examples_of(task, "test").x)
