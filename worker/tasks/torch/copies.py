"""Copies a user's module, and lets the task's functions use the model of one trainer."""

from __future__ import annotations

import copy
from itertools import chain
from types import FunctionType, MethodType
from typing import TYPE_CHECKING, Any

from fluffle.base.errors import describe
from fluffle.schemas import UserError
from fluffle.worker.tasks.redirection import parts_of, redirected
from fluffle.worker.torch_internals import has_hooks

if TYPE_CHECKING:
    from torch import nn

_REMEDY = "Give torch_task a function that makes the model."


def copy_of(model: Any) -> nn.Module:
    """Raises: UserError if there is no copy that trains as the model does."""
    places = set()
    for key, parameter in model.named_parameters():
        has_values = not getattr(parameter, "materialize", None) and parameter.numel() > 0
        place = parameter.data_ptr() if has_values else key
        if place in places or has_hooks(parameter):
            lost = "its shared memory" if place in places else "its hook"
            raise UserError(f"in a copy of the model, {key} would lose {lost}. {_REMEDY}")
        places.add(place)
    try:
        copied = copy.deepcopy(model, _recomputed(model))
        attributes = [vars(layer) for layer in copied.modules()]
        own = redirected(attributes, _twins(model, copied), layers_and_weights(copied))
    except (RuntimeError, TypeError) as error:
        raise UserError(
            f"the model cannot be copied ({describe(error, 200)}). {_REMEDY}"
        ) from error
    for old, new in zip(attributes, own, strict=True):
        old.update(new)
    if not all(parameter.is_leaf for parameter in copied.parameters()):
        raise UserError(
            "a copy of a module from torch.jit.script or trace cannot be trained. Give torch_task "
            "the plain module, or a function that makes the model."
        )
    return copied


def _recomputed(model: nn.Module) -> dict[int, Any]:
    """Returns stand-ins for the weights that the hooks of ``prune`` and ``weight_norm`` compute
    before each call. ``deepcopy`` refuses such tensors.
    """
    return {
        id(one): one.detach().clone()
        for layer in model.modules()
        for name, one in vars(layer).items()
        if getattr(one, "grad_fn", None) is not None
        and (hasattr(layer, f"{name}_orig") or hasattr(layer, f"{name}_g"))
    }


def task_for(task: Any, model: nn.Module) -> Any:
    """Returns the task, or a copy whose functions use this new model as they use the user's.

    If ``model()`` keeps its result, as in ``self.net``, the copy keeps this model when the next one
    is made. A ``step`` gets the model as an argument, so there the user's module may be meant as a
    fixed teacher, and stays.
    """
    original = task._fluffle.module
    names = ["loss", "metrics", "augment", "preprocess"] + ["step"] * (original is None)
    members = vars(task) | {name: getattr(task, name) for name in names}
    methods = {name for name, one in members.items() if getattr(one, "__self__", None) is task}
    members |= {name: members[name].__func__ for name in methods}
    twins = layers_and_weights(model) if original is None else _twins(original, model)
    changed = redirected(members, twins)
    if changed is members:
        return task
    _ = task._read, task._parts  # the copy shares these caches, so the data are read only once
    own = copy.copy(task)
    for name, one in changed.items():
        if one is not members[name]:
            vars(own)[name] = MethodType(one, own) if name in methods else one
    return own


def layers_and_weights(model: nn.Module) -> dict[int, Any]:
    """Returns these parts of a model by their ids. As a memo, it keeps them out of a deep copy."""
    return {id(part): part for part in chain(model.modules(), model.parameters())}


def _twins(original: nn.Module, model: nn.Module) -> dict[int, Any]:
    """Returns the copy's counterpart of each part of the original."""
    twins = {}
    pairs: list[tuple[Any, Any]] = [(original, model)]
    for old, new in pairs:  # it grows
        if old is not new and id(old) not in twins and not isinstance(old, FunctionType):
            twins[id(old)] = new
            parts = parts_of(new)
            pairs += [(one, parts[key]) for key, one in parts_of(old).items() if key in parts]
    return twins
