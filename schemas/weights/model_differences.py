"""Packs a model of ``transfer.bits = "auto"``: whole, or as its difference to the model before.

All functions work on the tensors of ``rounded_model.packed``, whose weights are integer levels. A
difference loses nothing, so a client's model does not depend on the versions that it had before.
The differences form a chain, which costs the aggregator the same for any number of clients.
"""

import math
from collections.abc import Iterator, Sequence
from itertools import accumulate

import numpy as np

from fluffle.base.checkpoint_fields import saved_fields
from fluffle.schemas.codec import MAX_BODY_BYTES
from fluffle.schemas.messages import GlobalModel
from fluffle.schemas.tensors import DTYPES, Tensors
from fluffle.schemas.transforms.base import range_tensor_name
from fluffle.schemas.transforms.entropy_coding import pack, unpack
from fluffle.schemas.transforms.quantisation_grid import (
    Exponents,
    Levels,
    TensorChunk,
    count_lines,
    pieces,
)
from fluffle.schemas.weights.rounded_model import exact_spec, pack_model

#: The most differences in a chain. Their places must fit into one header.
_LONGEST_CHAIN = 8


def difference(model: Tensors, base: Tensors | None = None) -> Tensors:
    """Returns what a client that has ``base`` needs to get ``model``. No base: the whole model."""

    def changes(name: str, shape: tuple[int, ...]) -> Iterator[tuple[Exponents, Levels]]:
        for piece in pieces(shape):
            exponents, levels = _exponents_and_levels(model, name, piece)
            if base is not None:
                old, old_levels = _exponents_and_levels(base, name, piece)
                # Integers wrap around here, and back in ``apply_difference``.
                levels = levels - piece.moved(old_levels, old, exponents)
                exponents = exponents - old
            yield exponents, levels

    sent = dict(model)
    for name, (_, shape) in exact_spec(model).items():
        sent[name] = pack(changes(name, shape))
        sent[range_tensor_name(name)] = np.empty(0, np.int8)  # keeps its place in the order
    return sent


def apply_difference(sent: Tensors, base: Tensors | None = None) -> Tensors:
    """Reverse ``difference``. Raises: ValueError if the tensors do not fit."""
    shapes = exact_spec(sent)
    size = sum(math.prod(shape) * DTYPES[dtype].itemsize for dtype, shape in shapes.values())
    if size > MAX_BODY_BYTES:
        raise ValueError(f"the model claims to have more than {MAX_BODY_BYTES:,} bytes")
    is_complete = all(name.startswith("trainable/") and name in sent for name in shapes)
    if not is_complete or (base is not None and not can_diff(sent, base)):
        raise ValueError("the names or shapes of the tensors do not fit")
    model = dict(sent)
    for name, (_, shape) in shapes.items():
        model[name] = np.empty(math.prod(shape), np.int16)
        model[range_tensor_name(name)] = np.empty(count_lines(shape), np.int8)
        for piece, sent_exponents, sent_levels in unpack(sent[name], shape):
            exponents, levels = _exponents_and_levels(model, name, piece)
            exponents[:] = sent_exponents
            levels[:] = sent_levels
            if base is not None:
                old, old_levels = _exponents_and_levels(base, name, piece)
                exponents += old
                levels += piece.moved(old_levels, old, exponents)
    return model


def can_diff(model: Tensors, base: Tensors) -> bool:
    """Returns whether these two models have a difference."""
    return exact_spec(model) == exact_spec(base)


def useful_chain_start(sizes: Sequence[int], whole: int) -> int:
    """Returns from which place on a chain of differences is smaller than the whole model."""
    totals = accumulate(reversed(sizes[-_LONGEST_CHAIN:]))
    return len(sizes) - sum(total < whole for total in totals)


class DownloadSizes:
    """Counts the bytes that clients would download, where models are handed over in memory."""

    SAVED = saved_fields("_whole", "_chain", "_models", "_held")

    def __init__(self) -> None:
        #: The sizes of the newest model, and of the differences that lead to it.
        self._whole = 0
        self._chain: list[int] = []
        #: How many models there have been, and which of them each client has.
        self._models = 0
        self._held: dict[str, int] = {}
        self._newest: Tensors | None = None

    def add(self, model: GlobalModel, before: GlobalModel | None) -> GlobalModel:
        """Take the newest model. before: the model that it replaces.

        Returns the model for ``as_received``: packed, if this saves a second rounding. The method
        changes no attribute in place, so it can prepare a shallow copy while others ``fetch``.
        """
        base = None
        if before and before.tensors and before.run.run_id == model.run.run_id:
            if before.version == model.version:
                return model
            base = self._newest or _levels(before)
        self._newest = _levels(model)
        self._models += 1
        self._whole = _size(difference(self._newest))
        chain = []
        if base is not None and can_diff(self._newest, base):
            chain = [*self._chain, _size(difference(self._newest, base))]
        self._chain = chain[useful_chain_start(chain, self._whole) :]
        return model if model.final else model.model_copy(update={"tensors": self._newest})

    def fetch(self, client: str) -> int:
        """Note that this client gets the newest model. Returns the bytes that it needs for this."""
        held = self._held.get(client)
        self._held[client] = self._models
        first = -1 if held is None else len(self._chain) - (self._models - held)
        return self._whole if first < 0 else sum(self._chain[first:])


def _levels(model: GlobalModel) -> Tensors:
    """A run may be extended, and then its last version is rounded like the others."""
    return pack_model(model.model_copy(update={"final": False})).tensors


def _size(tensors: Tensors) -> int:
    return sum(array.nbytes for array in tensors.values())


def _exponents_and_levels(
    model: Tensors, name: str, piece: TensorChunk
) -> tuple[Exponents, Levels]:
    exponents = model[range_tensor_name(name)][piece.lines]
    return exponents.view(np.int8), model[name][piece.values].view(np.int16)
