"""Lets a task from a script reach other processes, although pickle fails on some Keras objects."""

from __future__ import annotations

import sys
import tempfile
import warnings
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fluffle.base.global_random import generator_of, library_of
from fluffle.plugins.captured_globals import is_users
from fluffle.worker.data.alignment import description_of
from fluffle.worker.data.batched_sources import are_batches, batches_to_arrays
from fluffle.worker.data.described_arrays import is_described, reduced_array
from fluffle.worker.data.description import with_description
from fluffle.worker.keras_internals import arguments_of, compiled_with, layers_of, wrapper_maker
from fluffle.worker.tasks.keras.clone import (
    copy_model,
    custom_objects_scope,
    new_layer,
    parts_of_model,
    set_trainable,
)
from fluffle.worker.tasks.keras.settings import Settings, apply_settings, settings_of
from fluffle.worker.tasks.task import Task
from fluffle.worker.tasks.torch.slices import SharedSlices

if TYPE_CHECKING:
    import keras


@dataclass
class _Unsaved:
    """Stands for a model's settings, and for the arguments with which it was compiled."""

    model: keras.Model


@dataclass
class _Remade:
    """Stands for a class whose layers cannot be made from their configuration, like many in Keras's
    guides. Each layer is made from its arguments.
    """

    makers: list[Callable[[], keras.Layer]]

    def from_config(self, config: dict[str, Any]) -> keras.Layer:
        return self.makers[config["place"]]()


def reducer_for(task: Task) -> Callable[[Any], Any]:
    """Returns a function for ``Pickler.reducer_override``, to pickle this task's class."""
    given = getattr(task, "given_examples", {})
    #: For each layer and weight of a model that was pickled: the model, and the part's place.
    places: dict[int, tuple[keras.Model, int]] = {}
    reduce_slice = SharedSlices()

    def reduced(value: Any) -> Any:
        if library := library_of(value):
            return generator_of, (library,)
        if is_described(value):
            return reduced_array(value)
        for part, examples in given.items():
            if value is examples and are_batches(value):
                again = None if task.sorts_batches else lambda: value
                arrays = batches_to_arrays(value, part, again)
                return with_description, (*arrays, description_of(arrays))
        if (sliced := reduce_slice(value)) is not NotImplemented:
            return sliced
        keras = sys.modules.get("keras")
        if keras is None:
            return NotImplemented
        if isinstance(value, _Unsaved):  # the model is pickled now, and a loss may hold its parts
            model = value.model
            parts = parts_of_model(model)
            places.update({id(one): (model, i) for i, one in enumerate(parts)})
            arguments = model.compiled and {"optimizer": model.optimizer, **compiled_with(model)}
            trainable = [part.trainable for part in parts]
            return tuple, ([settings_of(parts), trainable, arguments or {}],)
        if id(value) in places:
            return _part, places[id(value)]
        if isinstance(value, keras.Model) and (value.built or value.weights):
            return _reduced_model(value)
        if type(value) is keras.metrics.MeanMetricWrapper:
            return wrapper_maker(value), ()
        if isinstance(value, keras.Loss | keras.Metric | keras.Optimizer):
            return type(value).from_config, (value.get_config(),)
        return NotImplemented

    return reduced


def _reduced_model(model: keras.Model) -> Any:
    """Keras's own pickle has only the names of a user's layers and functions. This has the code."""
    import keras

    twin = copy_model(model)  # its optimizer has no variables yet, which could be large
    kinds = {type(layer) for layer in layers_of(twin)}
    given = {*map(id, layers_of(model))}  # a layer without weights may belong to both models
    copies = [layer for layer in layers_of(twin)[1:] if id(layer) not in given]
    with custom_objects_scope(twin) as by_name, tempfile.TemporaryDirectory() as folder:
        own = {
            keras.saving.get_registered_name(kind): _loader_of(kind, copies)
            for kind in kinds
            if not kind.__module__.startswith("keras.")
        }
        file = Path(folder, "model.keras")
        twin.save(file)
        saved = file.read_bytes()
    own |= {name: code for name, code in by_name.items() if code is not getattr(twin, "loss", None)}
    # A state is pickled after its object, so the loss may refer to the model.
    return _model, (saved, own), _Unsaved(model), None, None, _complete


def _loader_of(kind: Any, copies: list[keras.Layer]) -> Any:
    """Returns what loads the layers of this class. May change the configuration of ``copies``."""
    layers = [layer for layer in copies if type(layer) is kind and is_users(kind.__module__)]
    arguments = [one for one in map(arguments_of, layers) if one is not None]
    if not layers or len(arguments) < len(layers):
        return kind
    with suppress(Exception):  # an inner layer's configuration may never have been tried
        kind.from_config(layers[0].get_config())
        return kind
    makers: list[Callable[[], keras.Layer]] = []
    for place, (layer, given) in enumerate(zip(layers, arguments, strict=True)):
        makers.append(partial(new_layer, kind, given, layer.name, layer.dtype_policy))
        layer.get_config = {"place": place}.copy
    return _Remade(makers)


def _model(saved: bytes, own: dict[str, Any]) -> keras.Model:
    import keras

    # Keras warns when it loads a layer without a build(), which the user never meant to load.
    with warnings.catch_warnings(action="ignore"), tempfile.TemporaryDirectory() as folder:
        file = Path(folder, "model.keras")
        file.write_bytes(saved)
        return keras.saving.load_model(file, own, compile=False, safe_mode=False)


def _complete(model: keras.Model, unsaved: tuple[Settings, list[bool], dict[str, Any]]) -> None:
    settings, trainable, arguments = unsaved
    set_trainable(model, trainable)  # a file has this only for layers with a configuration
    apply_settings(parts_of_model(model), settings)
    if arguments:
        model.compile(**arguments)


def _part(model: keras.Model, place: int) -> Any:
    return parts_of_model(model)[place]
