"""Mixed LoRA ranks (``participation.lora_ranks``): a client of rank r gets a submodel with the
first r rows of each A and the first r columns of each B.

The strategy gets whole updates, in which all other values are unchanged. So it needs to know
nothing about ranks.
"""

import re
from collections.abc import Sequence
from functools import cache

import numpy as np

from fluffle.schemas import Assignment, ClientUpdate, Tensors, UserError
from fluffle.schemas.submodel import encode_submodel, insert_submodel

#: peft's names of the two matrices. A bias of B has no rank.
_MATRIX = re.compile(r"(?:^|\.)lora_(?:embedding_)?([AB])\.")
_KEY = "participation.lora_ranks"


def ranked_turns(
    turns: Sequence[Assignment], ranks: Sequence[int], model: Tensors
) -> list[Assignment]:
    """Returns the turns, each with the submodel of its client's rank."""
    axes = rank_axes(model, max(ranks))

    @cache
    def submodel_of(rank: int) -> str:
        first = {name: (*[slice(None)] * axis, slice(rank)) for name, axis in axes.items()}
        return encode_submodel(dict.fromkeys(model, ()) | first, model, f"{_KEY} makes")

    submodels = [submodel_of(ranks[int(turn.client) % len(ranks)]) for turn in turns]
    pairs = zip(turns, submodels, strict=True)
    return [turn.model_copy(update={"packed_submodel": text}) for turn, text in pairs]


def rank_axes(model: Tensors, highest: int) -> dict[str, int]:
    """Returns the axis of the rank for each LoRA matrix. Raises: UserError if the model cannot
    have ranks up to ``highest``.
    """
    axes = {}
    for name, array in model.items():
        # A long name is cut into pieces, with slashes between them.
        found = _MATRIX.search(name.partition("/")[2].removeprefix("--").replace("/", ""))
        if found and array.ndim > 1:
            axes[name] = "AB".index(found[1])
    if not axes:
        raise UserError(
            f"{_KEY} needs a PyTorch model with peft's LoRA layers, but clients send no weight "
            "named lora_A or lora_B."
        )
    if 0 not in axes.values():  # the other rows of A would train the other columns of B
        raise UserError(f"{_KEY} needs lora_A among the weights that are sent. Change [weights].")
    most = max(model[name].shape[axis] for name, axis in axes.items())
    if highest > most:
        raise UserError(
            f"{_KEY} has the rank {highest}, but the model's adapter has the rank {most}. Build "
            "the model with the highest rank."
        )
    return axes


def pad_to_full_rank(update: ClientUpdate, model: Tensors) -> ClientUpdate:
    """Returns an update of the whole model, in which nothing outside the submodel has changed."""
    if (submodel := update.submodel) is None:
        return update
    deltas = [name for name in model if update.sends == "delta" and name.startswith("trainable/")]
    unchanged = model | {name: np.zeros_like(model[name]) for name in deltas}
    tensors = update.tensors | insert_submodel(update.tensors, submodel, unchanged)
    return update.model_copy(update={"tensors": tensors, "packed_submodel": None})
