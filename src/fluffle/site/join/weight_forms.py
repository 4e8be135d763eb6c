"""Converts between the tensors of messages and the form in which a user's program has its weights:
one array, a list, or a dict, of NumPy's arrays or PyTorch's tensors.
"""

import re
import sys
from collections.abc import Mapping
from typing import Any

import numpy as np

from fluffle.base.errors import printable
from fluffle.schemas import Tensors, UserError
from fluffle.schemas.tensors import dtype_name, model_groups
from fluffle.worker.tasks.named_arrays import (
    arrays_to_tensors,
    as_tensor,
    copied_arrays,
    own_array,
    own_name,
    why_incompatible,
)

#: The name of an array in a list. ``numpy.savez`` puts ``arr_`` before the number.
_NUMBERED = re.compile(r"(?:arr_)?(\d+)")


class WeightForm:
    """The form of a user's weights. The methods raise UserError if weights do not fit the model."""

    def __init__(self, example: object | None) -> None:
        """example: the user's first weights. None: NumPy's arrays, as the model names them."""
        self._kind = None if example is None else _kind_of(example)
        values = {} if example is None else _values_of(example)
        #: These weights as version 0; empty without an example.
        self.first: Tensors = {}
        if example is not None:
            # Keras's variables say whether they are trained.
            fixed = [key for key, one in values.items() if getattr(one, "trainable", True) is False]
            self.first = arrays_to_tensors(values, fixed, "weights=")
        self._torch_dtypes = {k: one.dtype for k, one in values.items() if hasattr(one, "detach")}

    def for_user(self, tensors: Tensors) -> Any:
        """Returns a copy of a model, which the user may change."""
        model = model_groups(tensors)
        kind = self._kind or (list if _are_numbered(model) else dict)
        names = _names_by_key(model, kind)
        arrays = {key: own_array(name, model[name]) for key, name in names.items()}
        own = {own_name(name): own_array(name, one) for name, one in self.first.items()}
        if own:
            _check_fit(own, arrays, "weights= of fl.join")
        copies = {
            key: self._converted(key, arrays[key].astype(like.dtype))
            for key, like in (own or arrays).items()
        }
        return copies if kind is dict else [*copies.values()] if kind is list else copies["0"]

    def _converted(self, key: str, array: np.ndarray) -> Any:
        if key not in self._torch_dtypes:
            return array
        plain = array.astype(np.float32) if dtype_name(array) == "bfloat16" else array
        return sys.modules["torch"].from_numpy(plain).to(self._torch_dtypes[key])


def tensors_like(model: Tensors, weights: object) -> Tensors:
    """Returns a copy of a user's weights, with the names and dtypes of the model."""
    model = model_groups(model)
    names = _names_by_key(model, _kind_of(weights))
    wanted = {key: own_array(name, model[name]) for key, name in names.items()}
    arrays = copied_arrays(_values_of(weights), "send()")
    _check_fit(arrays, wanted, "send()")
    with np.errstate(over="ignore"):  # the caller looks for infinity
        return {
            name: as_tensor(name, arrays[key].astype(wanted[key].dtype, copy=False))
            for key, name in names.items()
        }


def _kind_of(weights: object) -> type:
    if isinstance(weights, Mapping):
        return dict
    if isinstance(weights, list | tuple):
        return list
    if hasattr(weights, "shape"):
        return np.ndarray
    raise UserError(
        f"weights must be an array, a list or a dict, not a {type(weights).__name__}. Pass "
        "model.state_dict() with PyTorch, or model.weights with Keras."
    )


def _values_of(weights: Any) -> dict[str, Any]:
    kind = _kind_of(weights)
    if kind is dict:
        return dict(weights)
    return {str(place): one for place, one in enumerate(weights if kind is list else [weights])}


def _are_numbered(model: Tensors) -> bool:
    return all(_NUMBERED.fullmatch(own_name(name)) for name in model)


def _names_by_key(model: Tensors, kind: type) -> dict[str, str]:
    """Returns the name of each tensor, by its key in the user's dict or its place in the list."""
    names = {own_name(name): name for name in model}
    if len(names) < len(model):
        raise UserError(
            "the run's model numbers its trained and its other weights separately, so their order "
            "is not known. Begin the run with the weights= of fl.join instead."
        )
    if kind is dict:
        return names
    if len(names) > 1 and not _are_numbered(model):
        raise UserError(
            f"the run's weights have names, such as {printable(next(iter(names)), 80)!r}, so a "
            "list cannot be matched with them. Use a dict."
        )
    in_order = sorted(names, key=lambda key: (len(key), key))
    return {str(place): names[key] for place, key in enumerate(in_order)}


def _check_fit(given: Tensors, model: Tensors, source: str) -> None:
    for key in given | model:
        why = "the run's model has no such weight"
        if key in model:
            why = why_incompatible(given.get(key), model[key], "your model", "the run")
        if why:
            raise UserError(
                f"{source}: the weight {printable(key, 120)!r} does not fit: {why}. All clients "
                "need the same model, with all its weights."
            )
