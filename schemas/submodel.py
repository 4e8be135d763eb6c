"""A submodel: some of a model's tensors, and of each tensor some positions on each axis.

A turn and its update name their submodel in one text: JSON, compressed and in base64. For each
tensor, the JSON has a list of axes, and for each axis a list of runs, ``[start, stop]``. The update
repeats the text, so a restarted aggregator and a replay know where its values belong.
"""

import base64
import json
import zlib
from collections.abc import Mapping
from functools import lru_cache
from typing import Any

import numpy as np
from pydantic import NonNegativeInt, TypeAdapter

from fluffle.base.errors import UserError
from fluffle.base.sizes import MIB
from fluffle.schemas.tensors import FROZEN, GIVEN, Tensors

#: For each tensor of a submodel, a NumPy index: ``model[name][index]`` is the submodel's array.
Submodel = dict[str, tuple[Any, ...]]
_Runs = list[tuple[int, int]]

#: In a client's state, the prefix of the tensors that its submodel lacks.
OWN = "outside_submodel/"
#: The text must fit into a message's head, beside an update's metrics.
MAX_CHARACTERS = 50_000
_MAX_JSON_BYTES = 4 * MIB
_JSON = TypeAdapter(dict[str, list[list[tuple[NonNegativeInt, NonNegativeInt]]]])


def encode_submodel(given: object, model: Tensors, said: str) -> str:
    """Returns the text of a submodel in the form of ``Order.submodel``.

    said: the beginning of an error, such as "for_client returned".
    """
    if not isinstance(given, Mapping):
        raise UserError(f"{said} a submodel of type {type(given).__name__}, not a dict.")
    if unknown := [name for name in given if name not in model]:
        raise UserError(
            f"{said} a submodel with {unknown[0]}, which the model does not have. The model's "
            f"names are like {next(iter(model))}."
        )
    if given and any(name.startswith(GIVEN) for name in model):
        raise UserError(
            f"{said} a submodel, which cannot carry the frozen or kept weights of the first model. "
            "Load these in model()."
        )
    # Workers compare their frozen weights with this hash.
    chosen = {**given, FROZEN: ()} if given else {}
    axes = {
        name: _axes_of(chosen[name], array.shape, f"{said} a submodel in which {name}")
        for name, array in model.items()
        if name in chosen
    }
    data = json.dumps(axes, separators=(",", ":")).encode()
    text = base64.b64encode(zlib.compress(data)).decode()
    if len(data) > _MAX_JSON_BYTES or len(text) > MAX_CHARACTERS:
        raise UserError(
            f"{said} a submodel whose positions are too scattered for a message. Choose blocks of "
            "neighbouring positions."
        )
    return text


def _axes_of(index: object, shape: tuple[int, ...], said: str) -> list[_Runs]:
    given = index if isinstance(index, tuple) else (index,)
    if len(given) > len(shape):
        raise UserError(f"{said} has {len(given)} axes, but its shape is {shape}.")
    padded = (*given, *[slice(None)] * (len(shape) - len(given)))
    return [_runs_of(one, length, said) for one, length in zip(padded, shape, strict=True)]


def _runs_of(axis: object, length: int, said: str) -> _Runs:
    try:
        positions = np.arange(length)[axis] if isinstance(axis, slice) else np.asarray(axis)
    except TypeError, ValueError:
        positions = np.asarray(None)
    if positions.ndim != 1 or (positions.size and positions.dtype.kind not in "iu"):
        raise UserError(f"{said} has an axis that is neither a slice nor a list of whole numbers.")
    if not positions.size:
        return []
    if positions.min() < 0 or positions.max() >= length:
        raise UserError(f"{said} has a position outside 0 to {length - 1}.")
    if len(np.unique(positions)) < len(positions):
        raise UserError(f"{said} has a position twice.")
    runs = np.split(positions, np.flatnonzero(np.diff(positions.astype(np.int64)) != 1) + 1)
    return [(int(run[0]), int(run[-1]) + 1) for run in runs]


@lru_cache(maxsize=16)
def _read(text: str) -> dict[str, list[_Runs]]:
    data = zlib.decompressobj().decompress(base64.b64decode(text), _MAX_JSON_BYTES)
    return _JSON.validate_json(data)


def is_valid_submodel(text: str, model: Tensors) -> bool:
    """Returns whether a received text names a submodel of this model."""
    try:
        tensors = _read(text)
    except ValueError, zlib.error:
        return False
    return all(
        name in model
        and len(axes) == model[name].ndim
        and all(map(_are_within, axes, model[name].shape, strict=False))
        for name, axes in tensors.items()
    )


def _are_within(runs: _Runs, length: int) -> bool:
    """Returns whether the runs name positions of an axis, and none of them twice."""
    ends = [end for run in sorted(runs) for end in run] + [length]
    return ends == sorted(ends)


def decode_submodel(text: str) -> Submodel:
    """Returns the submodel that a text of ``encode_submodel`` names."""
    return {name: _index_of(axes) for name, axes in _read(text).items()}


def _index_of(axes: list[_Runs]) -> tuple[Any, ...]:
    if all(len(runs) == 1 for runs in axes):
        # Without the ellipsis, an array without dimensions would become a scalar.
        return (*(slice(*runs[0]) for runs in axes), ...)
    return np.ix_(*([i for run in runs for i in range(*run)] for runs in axes))


def extract_submodel(model: Tensors, submodel: Submodel) -> Tensors:
    """Returns the submodel's arrays. They may be views of the model's arrays."""
    return {name: model[name][index] for name, index in submodel.items()}


def insert_submodel(arrays: Tensors, submodel: Submodel, onto: Tensors) -> Tensors:
    """Returns the tensors ``onto``, with the submodel's arrays in their places. Changes nothing."""
    whole = dict(onto)
    for name, index in submodel.items():
        whole[name] = onto[name].copy()
        whole[name][index] = arrays[name]
    return whole
