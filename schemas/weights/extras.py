"""Extras: the named arrays and numbers that a method sends besides the model's weights."""

from collections.abc import Mapping

import numpy as np

from fluffle.base.errors import UserError
from fluffle.base.sizes import MIB
from fluffle.schemas.codec import MAX_RANK, MAX_TENSORS
from fluffle.schemas.tensors import DTYPES, MODEL_GROUPS, NAME, SENT, Tensors, dtype_name

#: An update may be this many times as large as the model's message, plus ``HEAD_BYTES``.
MAX_MODELS = 4
HEAD_BYTES = 4 * MIB


def extras_in(tensors: Tensors) -> Tensors:
    """Returns the tensors that are not weights."""
    return {name: a for name, a in tensors.items() if not name.startswith((*MODEL_GROUPS, SENT))}


def checked_extras(given: object, said: str, may_replace_weights: bool = False) -> Tensors:
    """Returns copies of a user's arrays and numbers, as arrays.

    said: the beginning of an error, such as "train() returned".
    """
    if not isinstance(given, Mapping):
        raise UserError(f"{said} {type(given).__name__}, not a dict of arrays and numbers.")
    if len(given) > MAX_TENSORS:
        raise UserError(f"{said} {len(given)} arrays, but at most {MAX_TENSORS} can be sent.")
    extras: Tensors = {}
    for name, value in given.items():
        if not isinstance(name, str) or not NAME.fullmatch(name):
            raise UserError(
                f"{said} the name {name!r}. Write the name as GROUP/NAME, such as 'own/count'."
            )
        if name.startswith(SENT) or (name.startswith(MODEL_GROUPS) and not may_replace_weights):
            raise UserError(
                f"{said} {name}, which is the name of a weight. Give extras a group of their own, "
                f"such as 'own/{name}'."
            )
        try:
            array = np.asarray(value).copy()
        except TypeError, ValueError, RuntimeError:
            array = np.asarray(None)
        if dtype_name(array) not in DTYPES:
            raise UserError(f"{said} {name}, which is neither a number nor an array of numbers.")
        if array.ndim > MAX_RANK:
            raise UserError(f"{said} {name}, which has more than {MAX_RANK} dimensions.")
        extras[name] = array
    return extras
