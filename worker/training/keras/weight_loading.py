"""Copies weights from a Keras file, or from a list of arrays, to a task's model.

A model of the same structure gives all its weights, by position. Another one gives those with the
same path and shape. For the rest, such as a last layer for other classes, the task's own weights
are used, and the log reports it.
"""

import re
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path

import keras
import numpy as np

from fluffle.plugins.keras_2 import SAVE_WEIGHTS
from fluffle.schemas import Plan, Tensors, UserError
from fluffle.schemas.tensors import Array
from fluffle.worker.keras_internals import direct_layers_of
from fluffle.worker.tasks.named_arrays import why_incompatible
from fluffle.worker.tasks.registry import load_task, users_code
from fluffle.worker.training.interface import InitialWeights
from fluffle.worker.training.keras.building import seeded_model
from fluffle.worker.training.keras.model_reading import read_model
from fluffle.worker.training.keras.variables import payload, tables_of, weights_of
from fluffle.worker.training.keras.weight_groups import places_of, select_weights
from fluffle.worker.type_aliases import Variable


def transfer(plan: Plan, source: Path | list[Array] | Tensors) -> InitialWeights:
    """Returns the weights of version 0. Raises: UserError if the file cannot be read, or if no
    trained weight fits.

    source: a file, the result of ``get_weights``, or a version of a run without ``[weights]``.
    Weights without their model must all fit.
    """
    task = load_task(plan)
    build = partial(seeded_model, task, plan.seed)
    with users_code(task):
        model = build()
    travel = select_weights(plan.weights, model, build)
    whole = payload(model)
    with users_code(task):
        if isinstance(source, Path):
            theirs, said = read_model(source, build)
        else:
            said = _assign(theirs := build(), source)
    paths = places_of(model)
    their_paths = places_of(theirs)
    if _has_same_structure(model, theirs, [*paths.values()], [*their_paths.values()]):
        their_paths = dict(zip(their_paths, paths.values(), strict=True))
    found = {their_paths[id(v)]: np.asarray(v.value) for v in theirs.weights}
    given = {}
    for name, v in weights_of(model).items():
        key = paths[id(v)]
        if why := why_incompatible(found.get(key), whole[name], "the file"):
            said.append(f"{key}: the task's weight is used, because {why}")
        else:
            given[name] = found[key].astype(whole[name].dtype)
    said += [
        f"{key}: ignored {array.shape} in the file, because the task has no such weight"
        for key, array in found.items()
        if key not in paths.values()
    ]
    # A bias may fit by chance, and a frozen backbone may be all that a file should give.
    if not any(name.startswith("trainable/") or given[name].ndim > 1 for name in given):
        raise UserError(f"nothing in {source} fits the model of {plan.task.name}: {said[0]}")
    ours = tables_of(model)
    in_file = tables_of(theirs)
    if ours is not None and (in_file is None or (ours != in_file).any()):
        said.append(
            "look-up layers: the task's entries are used, because the file has different entries"
        )
    return InitialWeights(whole | given if travel is None else travel.beginning_with(given), said)


def _has_same_structure(
    model: keras.Model, other: keras.Model, paths: Sequence[str], other_paths: Sequence[str]
) -> bool:
    """Names may differ, unless they show that the same layers have another order."""
    shapes, other_shapes = ([tuple(v.shape) for v in one.weights] for one in (model, other))
    return shapes == other_shapes and all(
        path not in other_paths or re.sub(r"_\d+", "", path) == re.sub(r"_\d+", "", there)
        for path, there in zip(paths, other_paths, strict=True)
    )


def _assign(model: keras.Model, given: list[Array] | Tensors) -> list[str]:
    """Give the model these arrays. Returns a warning if their order is in doubt."""
    orders = [model.weights, _in_order_of_keras_2(model)]
    if isinstance(given, Mapping):
        weights = weights_of(model)
        tables = tables_of(model)
        if tables is not None and not np.array_equal(tables, [*given.values()][-1]):
            raise UserError("the first weights are for look-up layers with other entries")
        orders = [[weights[name] for name in given if name in weights]]
        given = [*given.values()][: None if tables is None else -1]
    if not len(given) == len(orders[0]) == len(model.weights):
        raise UserError(
            f"the first weights are {len(given)} arrays, but the model has {len(model.weights)}. "
            "To use only the layers that fit, begin with a .keras or .h5 file of the whole model."
        )
    fitting = [order for order in orders if not _misfit(order, given)]
    if not fitting:
        raise UserError(f"{_misfit(orders[0], given)}. Use the order of model.get_weights().")
    for weight, array in zip(fitting[0], given, strict=True):
        weight.assign(array)
    for weight, other in zip(fitting[0], fitting[-1], strict=True):
        if weight is not other:
            doubt = f"Keras 2 lists {weight.path} in another place, so its arrays would be mixed up"
            return [f"the arrays are taken in the order of Keras 3. {doubt}. {SAVE_WEIGHTS}"]
    return []


def _misfit(order: Sequence[Variable], arrays: Sequence[Array]) -> str:
    """Returns why the arrays cannot be these weights, or ""."""
    for number, (array, weight) in enumerate(zip(arrays, order, strict=True)):
        start = f"array {number} of the first weights has"
        if np.shape(array) != tuple(weight.shape):
            return f"{start} the shape {np.shape(array)}, but {weight.path} has {weight.shape}"
        if weight.name == "moving_variance" and np.signbit(array).any():
            return f"{start} negative numbers, but {weight.path} cannot"
    return ""


def _in_order_of_keras_2(layer: keras.Layer) -> list[Variable]:
    """In Keras 2, a layer lists its trainable weights first, and a model its own weights last."""
    inner = direct_layers_of(layer) if isinstance(layer, keras.Model) else ()
    weights = [v for one in inner for v in _in_order_of_keras_2(one)]
    weights += sorted(layer.weights, key=lambda v: not v.trainable)
    return [*{id(v): v for v in weights}.values()]
