"""Applies the table ``[weights]`` to a Keras model: finds the weights' paths, and freezes weights.

Inside a trainer, weights are numbered as if there were no groups.
"""

import logging
import re
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress

import keras
import numpy as np

from fluffle.base.errors import describe
from fluffle.schemas import UserError
from fluffle.schemas.tables.training import WeightsTable
from fluffle.schemas.tensors import Array, spec
from fluffle.worker.keras_internals import direct_layers_of, generated_name, layers_of
from fluffle.worker.training.keras.building import FIRST_NAMES, numbered
from fluffle.worker.training.keras.variables import payload, spec_of, weights_of
from fluffle.worker.training.message_size import check_message_size
from fluffle.worker.training.weight_selection import Group, WeightSelection, assign_groups
from fluffle.worker.type_aliases import Variable

_log = logging.getLogger(__name__)


def select_weights(
    table: WeightsTable | None, model: keras.Model, build: Callable[[], keras.Model] | None = None
) -> WeightSelection | None:
    """Freeze the weights of the group ``freeze``. Returns the model's groups, or None without a
    table. Raises: UserError if the patterns do not fit the model.

    build: makes the model again from the same seed. With it, the frozen values are a CPU's.
    """
    if table is None:
        return None
    groups = groups_of(table, model)
    _freeze(model, {key for key, group in groups.items() if group in ("freeze", "receive")})
    paths = paths_of(model)
    weights = weights_of(model)
    first = payload(model)
    frozen = {paths[id(v)]: name for name, v in weights.items() if groups[id(v)] == "freeze"}
    of_gpu = {}
    if build is not None and frozen and not _is_on_cpu(model):
        for path, values in _drawn_on_cpu(build, frozen):
            if not np.array_equal(values, first[name := frozen[path]]):
                of_gpu[name], first[name] = first[name], values
    return WeightSelection(
        first,
        {name: groups[id(v)] for name, v in weights.items()},
        {name: f"{name.partition('/')[0]}/{paths[id(v)]}" for name, v in weights.items()},
        of_gpu=of_gpu,
    )


def _is_on_cpu(model: keras.Model) -> bool:
    """Returns whether the model was built on the device that all machines have."""
    devices = [v.value.device for v in model.weights]
    if keras.config.backend() == "jax":
        return all(device.platform == "cpu" and device.id == 0 for device in devices)
    return all(device.endswith("CPU:0") for device in devices)


def _drawn_on_cpu(
    build: Callable[[], keras.Model], paths: Collection[str]
) -> list[tuple[str, Array]]:
    """Initialisers compute with the device's arithmetic, so a GPU rounds their values otherwise."""
    try:
        with keras.device("cpu:0"):
            model = build()
    except Exception as error:  # some layers have kernels only for a GPU
        _log.debug("the frozen weights are the GPU's: %s", describe(error, 300))
        return []
    found = paths_of(model)
    return [(found[id(v)], np.asarray(v.value)) for v in model.weights if found[id(v)] in paths]


def check_sent_size(model: keras.Model, travel: WeightSelection | None, copies: int = 1) -> None:
    """Check that the weights to send are not too large for a message.

    copies: the number of tensors that are sent for each trainable tensor.
    """
    if travel is None:
        check_message_size(spec_of(model), lambda: named_paths(model), copies)
    else:
        check_message_size(spec(travel.initial()), copies=copies)


def groups_of(table: WeightsTable, model: keras.Model) -> Mapping[int, Group]:
    """Returns the group of each weight. Raises: UserError if the patterns do not fit the model."""
    try:
        return assign_groups(table, {path: key for key, path in paths_of(model).items()})
    except UserError as error:
        with suppress(UserError):  # a script may have built other models before this one
            return assign_groups(table, {path: key for key, path in places_of(model).items()})
        raise error from None


def paths_of(model: keras.Model) -> dict[int, str]:
    """Returns the path of each weight, such as layer/…/name. This path is the same on every
    machine.

    Keras numbers the names that it generates, and continues these numbers from model to model. In
    these paths, the numbers start again in each model. But layers such as ``Conv2D`` keep a name
    that they had before ``model()`` was called, because stored runs have this name.
    """

    def in_messages(layer: keras.Layer) -> str:
        return re.sub(r"(?<=[a-z0-9])(?=[A-Z])", "_", type(layer).__name__).lower()

    names = FIRST_NAMES.get(model, {}) | _renumbered(model, in_messages)
    parts = {id(v): v.path.split("/") for v in model.weights}
    inner = {key: one[one[0] == model.name and len(one) > 1 :] for key, one in parts.items()}
    return _joined(inner, names)


def places_of(model: keras.Model) -> dict[int, str]:
    """Like ``paths_of``, but the same for two models of the same layers, however each was built or
    loaded. Inner models do not count, so that a backbone's weights are found in a larger model.
    """
    parts: dict[int, list[str]] = {}

    def visit(layer: keras.Layer, outer: list[str]) -> None:
        own = outer if isinstance(layer, keras.Model) else [*outer, layer.name]
        for inner in direct_layers_of(layer):
            visit(inner, own)
        for v in layer.weights:
            parts.setdefault(id(v), [*own, FIRST_NAMES.get(model, {}).get(v.name, v.name)])

    visit(model, [])
    return _joined({id(v): parts[id(v)] for v in model.weights}, _renumbered(model, generated_name))


def _renumbered(model: keras.Model, kind_of: Callable[[keras.Layer], str]) -> dict[str, str]:
    """Returns a name that counts from 0 for each layer whose name is its kind and a number."""
    names: dict[str, str] = {}
    counts: dict[str, int] = {}
    for layer in layers_of(model):
        made_up = re.fullmatch(
            rf"({kind_of(layer)}|sequential|functional|model)(_\d+)?", layer.name
        )
        if made_up and layer is not model and layer.name not in names:
            counts[made_up[1]] = counts.get(made_up[1], -1) + 1
            names[layer.name] = numbered(made_up[1], counts[made_up[1]])
    return names


def _joined(parts_by_weight: Mapping[int, list[str]], names: Mapping[str, str]) -> dict[int, str]:
    found: dict[int, str] = {}
    taken: set[str] = set()
    for key, parts in parts_by_weight.items():
        path = "/".join(re.sub(r"[^A-Za-z0-9_.-]", "_", names.get(p, p)) for p in parts)
        number = 1
        unique = path
        while unique in taken:
            unique = f"{path}.{number}"
            number = number + 1
        found[key] = unique
        taken.add(unique)
    return found


def named_paths(model: keras.Model) -> dict[str, str]:
    """Returns a dict from each weight's name in messages to its path."""
    paths = paths_of(model)
    return {name: paths[id(v)] for name, v in weights_of(model).items()}


def _freeze(model: keras.Model, frozen: set[int]) -> None:
    """Freeze these weights. A completely frozen layer is not trainable, so that batch
    normalisation keeps its statistics.
    """
    for layer in layers_of(model):
        own: list[Variable] = [v for v in layer.weights if id(v) in frozen]
        if layer.weights and len(own) == len(layer.weights):
            layer.trainable = False
        for v in own:
            v.trainable = False
