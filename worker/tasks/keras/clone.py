"""Copies Keras models, and finds the batch sizes that they accept."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from types import FunctionType
from typing import TYPE_CHECKING, Any

from fluffle.schemas import UserError
from fluffle.worker.keras_internals import (
    arguments_of,
    compiled_with,
    direct_layers_of,
    layers_of,
    producer_of,
)
from fluffle.worker.tasks.error_text import quoted
from fluffle.worker.tasks.keras.settings import apply_settings, settings_of
from fluffle.worker.tasks.redirection import redirected

if TYPE_CHECKING:
    import keras


def copy_model(model: keras.Model) -> keras.Model:
    """Returns an independent copy with the same weights."""
    try:
        with custom_objects_scope(model):
            twin = _untrained(model)
        _adapt(twin, model)
        parts = parts_of_model(model)
        twins = dict(zip(map(id, parts), parts_of_model(twin), strict=True))
        apply_settings(parts_of_model(twin), redirected(settings_of(parts), twins))
        if model.compiled:
            optimizer = type(model.optimizer).from_config(model.optimizer.get_config())
            twin.compile(optimizer, **redirected(compiled_with(model), twins))
    except Exception as error:
        raise UserError(
            f"Fluffle cannot make a copy of {type(model).__name__} for each client. Pass a "
            "function that makes and compiles the model: keras_task(make, …) "
            f"({quoted(error)})"
        ) from error
    given = {*map(id, model.weights)}
    if shared := [one.path for one in twin.trainable_weights if id(one) in given]:
        raise UserError(
            f"each copy of {type(model).__name__} has the same weight {shared[0]}, so one client's "
            "training would change the others. Make the layers in __init__."
        )
    return twin


def parts_of_model(model: keras.Model) -> list[Any]:
    """Returns the model, its layers and its weights, in the same order as for a copy."""
    return [*layers_of(model), *model.weights]


#: This lock is held while users' functions have temporary names.
_RENAMING = threading.Lock()


@contextmanager
def custom_objects_scope(model: keras.Model) -> Iterator[dict[str, Any]]:
    """Let Keras find the model's own functions and classes.

    For example, Keras saves only the name of a user's activation function. To find the function
    again, Keras needs a registered name. Within this context, all functions and classes that the
    model's layers use are registered. Yields them by these names.
    """
    import keras

    kinds = (keras.Regularizer, keras.Initializer, keras.constraints.Constraint)
    values = [value for layer in layers_of(model) for value in vars(layer).values()]
    callables: list[Any] = [value for value in values if isinstance(value, FunctionType)]
    callables += [type(value) for value in values if isinstance(value, kinds)]
    own = dict.fromkeys(code for code in callables if not str(code.__module__).startswith("keras."))
    by_name = {f"own_{place}": code for place, code in enumerate(own)}
    with _RENAMING, keras.saving.custom_object_scope(by_name):
        names = [(code, code.__name__) for code in own]
        try:
            for name, code in by_name.items():  # all lambdas have the same name
                code.__name__ = name
            yield by_name
        finally:
            for code, name in names:
                code.__name__ = name


def fixed_batch_size(model: keras.Model) -> int | None:
    """Returns the only batch size that the model accepts, or None for any."""
    remembers = any(getattr(layer, "stateful", False) for layer in layers_of(model))
    inputs = getattr(model, "inputs", None) or ()
    sizes = {tensor.shape[0] for tensor in inputs if remembers or _is_written(tensor)} - {None}
    if len(sizes) > 1:
        raise UserError(f"the model's inputs have different batch sizes: {sorted(sizes)}")
    return sizes.pop() if sizes else None


def _is_written(tensor: Any) -> bool:
    """Returns whether the user set this input's batch size.

    If a model has no ``Input``, Keras makes one from the first batch, and saves it with the model.
    In an input that Keras made, the dtype and the whole shape are always set. Users rarely set both
    the dtype and the whole shape.
    """
    arguments = arguments_of(producer_of(tensor))  # None if the layer wraps a tensor
    return arguments is None or arguments["batch_shape"] is None or arguments["dtype"] is None


def _untrained(model: keras.Model) -> keras.Model:
    """Returns a model of the same configuration. Models of Keras's own classes are not compiled."""

    if type(model).__module__.startswith("keras."):
        return _cloned(model)
    config = model.get_config()  # cloning layers would untie KerasHub's tied weights
    if "preprocessor" not in config:
        return type(model).from_config(config)
    twin = type(model).from_config({**config, "preprocessor": None})
    twin.preprocessor = model.preprocessor  # a preprocessor's configuration has no vocabulary
    return twin


def _cloned(model: keras.Model) -> keras.Model:
    """Returns a copy like ``keras.models.clone_model``, but does not compile it. Keras would
    compile the copy, and look up its losses and metrics by name.
    """
    import keras

    whole = fixed_batch_size(model)

    def as_given(tensor: Any) -> Any:
        name = producer_of(tensor).name
        return keras.Input(tensor.shape[1:], whole, tensor.dtype, name=name)

    if not isinstance(model, keras.Sequential):
        plain = keras.Model(model.input, model.output, name=model.name)
        inputs = keras.tree.map_structure(as_given, model.input)
        return keras.models.clone_model(plain, input_tensors=inputs, clone_function=_copy_layer)
    layers = [
        as_given(layer.output) if isinstance(layer, keras.layers.InputLayer) else _copy_layer(layer)
        for layer in direct_layers_of(model)
    ]
    return keras.Sequential(layers, name=model.name)


def _copy_layer(layer: keras.Layer) -> keras.Layer:
    """Returns a copy of a layer.

    Many layers in Keras's guides cannot be made again from their own configuration. Fluffle copies
    these layers, too, because Keras records a layer's arguments if they are simple values.
    """
    import keras

    is_keras = type(layer).__module__.startswith("keras.")
    arguments = None if is_keras else arguments_of(layer)
    try:
        return type(layer).from_config((arguments or {}) | layer.get_config())
    except TypeError, ValueError:
        if is_keras and isinstance(layer, keras.Model):
            return _cloned(layer)
        if arguments is None:
            raise
    return new_layer(type(layer), arguments, layer.name, layer.dtype_policy)


def new_layer(
    kind: type, arguments: dict[str, Any], name: str, policy: keras.DTypePolicy
) -> keras.Layer:
    """Returns a layer whose class may take neither a name nor a dtype policy."""
    layer = kind(**arguments)
    layer.name = name
    layer.dtype_policy = policy
    return layer


def _adapt(twin: keras.Model, model: keras.Model) -> None:
    """Copy what a configuration lacks: adapters, vocabularies, weights, and what is trainable."""
    import keras

    pairs = list(zip(layers_of(twin), layers_of(model), strict=True))
    for copy, original in pairs:
        if getattr(original, "lora_enabled", False) and not copy.lora_enabled:
            copy.enable_lora(original.lora_rank, lora_alpha=original.lora_alpha)
        _copy_table(copy, original)
    set_trainable(twin, [part.trainable for part in parts_of_model(model)])
    for own, other in zip(twin.weights, model.weights, strict=True):
        own.assign(keras.ops.copy(other.value))  # TensorFlow copies only when one of them changes


def set_trainable(model: keras.Model, flags: list[bool]) -> None:
    """Freeze or thaw each of ``parts_of_model``. A layer also sets its parts, which come later."""
    for part, trainable in zip(parts_of_model(model), flags, strict=True):
        if part.trainable != trainable:
            part.trainable = trainable


def _copy_table(copy: keras.Layer, original: keras.Layer) -> None:
    """Copy the vocabulary of an adapted look-up layer, as in ``TextVectorization``."""
    import keras

    if not isinstance(original, keras.layers.StringLookup | keras.layers.IntegerLookup):
        return
    words = original.get_vocabulary()
    if copy.get_vocabulary() != words:
        weighs = original.output_mode == "tf_idf"
        copy.set_vocabulary(words, original.idf_weights.numpy()[: len(words)] if weighs else None)
