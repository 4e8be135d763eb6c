"""Pairs each output of a Keras model with its loss and its targets, as ``fit`` does."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from fluffle.schemas import UserError
from fluffle.worker.data.nested_arrays import is_structured, leaves, map_structure, targets_or_none
from fluffle.worker.keras_internals import producer_of
from fluffle.worker.tasks.keras.clone import fixed_batch_size
from fluffle.worker.tasks.task import Task, examples_of
from fluffle.worker.type_aliases import LossOrMetric, Nested

if TYPE_CHECKING:
    import keras


class Output(NamedTuple):
    """One output that has a loss."""

    #: Its position among the model's outputs.
    place: int
    #: The beginning of a message that names it. It is empty if the model has no other.
    prefix: str
    shape: tuple[Any, ...]
    #: The layer that gives it, if this is known.
    layer: Any
    loss: LossOrMetric
    y: NDArray[Any]


def outputs_with_targets(
    task: Task, model: keras.Model, loss: LossOrMetric, part: str
) -> list[Output]:
    """Returns [] if only the model's own code knows them. Raises: UserError if y lacks some."""
    tensors = _tensors(task, model, part)
    keys = [*tensors]
    y = examples_of(task, part).y
    is_plain = len(getattr(model, "outputs", None) or ()) == 1 and not is_structured(y)
    methods = ["train_step" if part == "dataset" else "test_step"] + [
        "compute_loss",
        "train_step",
    ] * (not is_plain)
    has_own = any(not getattr(type(model), one).__module__.startswith("keras.") for one in methods)
    if has_own or not keys or targets_or_none(y) is None:
        return []
    losses = by_output(loss, keys)
    used = [place for place, one in enumerate(losses) if one is not None]
    arrays = _in_order(y, [keys[place] for place in used])
    if len(keys) > 1 and len(arrays) not in (len(keys), len(used)):
        raise UserError(
            f"{part}(): the model has {len(keys)} outputs, but y has {len(arrays)}. Return one "
            "array for each output, in a list, tuple or dict like the model's."
        )
    if len(arrays) not in (len(keys), len(used)):
        return []
    targets = dict(zip(range(len(keys)) if len(arrays) == len(keys) else used, arrays, strict=True))
    return [
        Output(
            place,
            f"for the output {key!r}: " * (len(keys) > 1),
            tuple(tensor.shape),
            layer_of(tensor),
            losses[place],
            np.asarray(targets[place]),
        )
        for place, (key, tensor) in enumerate(tensors.items())
        if place in used and not is_structured(targets[place])
    ]


def first_batch(task: Task, model: keras.Model, part: str, size: int = 2) -> tuple[Nested, Nested]:
    """Returns a few examples as tensors. Without targets, y is None."""
    import keras

    def first(array: Any) -> Any:
        return keras.ops.convert_to_tensor(np.asarray(array[: fixed_batch_size(model) or size]))

    x, y = (map_structure(first, half) for half in examples_of(task, part))
    return x, targets_or_none(y)


def output_keys(task: Task, model: keras.Model) -> list[str]:
    """Returns the names by which dicts of losses, metrics and targets mean the model's outputs."""
    return [*(_tensors(task, model, "dataset") or _tensors(task, model, "test"))]


def by_output(given: Any, keys: Sequence[str]) -> list[Any]:
    """Returns each output's entry of a loss or of metrics: by name, in order, or one for all."""
    if isinstance(given, Mapping):
        return [given.get(key) for key in keys]
    is_listed = isinstance(given, list | tuple) and len(given) == len(keys)
    return [*given] if is_listed else [given] * len(keys)


def arrays_by_input(model: keras.Model, x: Nested) -> list[Any]:
    """Returns the arrays of x in the order of the model's inputs; [] if they do not fit."""
    names = [tensor.name for tensor in getattr(model, "inputs", None) or ()]
    arrays = _in_order(x, names)
    return arrays if len(arrays) == len(names) else []


def _in_order(part: Nested, names: Sequence[str]) -> list[Any]:
    if not isinstance(part, Mapping):
        return [*leaves(part)]
    return [part[name] for name in (names if {*names} <= part.keys() else sorted(part))]


def last_layer(model: keras.Model) -> Any:
    """Returns the layer that gives the model's only output, or None."""
    outputs: Any = getattr(model, "outputs", None) or ()
    return layer_of(outputs[0]) if len(outputs) == 1 else None


def layer_of(tensor: Any) -> Any:
    """Returns the innermost layer that gives a functional model's output, or None."""
    import keras

    with suppress(AttributeError):  # the tensors of other models do not know their layers
        layer = producer_of(tensor)
        return last_layer(layer) if isinstance(layer, keras.Model) else layer
    return None


def _tensors(task: Task, model: keras.Model, part: str) -> dict[str, Any]:
    """Returns the outputs by name, in Keras's order; {} if they are unknown or deeply nested."""
    import keras

    outputs: Nested = getattr(model, "outputs", None)
    if outputs:
        outputs = outputs if isinstance(model, keras.Sequential) else model.output
    else:
        with suppress(Exception):  # the trial batch shows why the model fails
            outputs = model(task.preprocess(first_batch(task, model, part)[0]))
    if isinstance(outputs, Mapping):
        named = {key: outputs[key] for key in sorted(outputs)}
    else:
        listed = outputs if isinstance(outputs, list | tuple) else [outputs]
        names = getattr(model, "output_names", None) or ()
        are_unique = len({*names}) == len(listed)
        named = dict(
            zip(names if are_unique else map(str, range(len(listed))), listed, strict=True)
        )
    return named if all(hasattr(one, "shape") for one in named.values()) else {}
