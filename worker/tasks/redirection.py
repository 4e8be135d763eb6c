"""Lets a user's functions use the copy of a model that a trainer has, and not the original.

A lambda in a model, or a loss with a penalty, holds the original in a closure or in a global
variable, and ``copy.deepcopy`` copies no function. This module copies exactly the functions and
objects that lead to the original. All others stay shared, and the user's objects never change.
"""

from __future__ import annotations

import copy
from collections import defaultdict
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from types import CellType, FunctionType, MethodType, SimpleNamespace
from typing import Any

from fluffle.plugins.captured_globals import is_users
from fluffle.plugins.function_uses import uses_in

#: What replaces each object, by the object's id.
Twins = Mapping[int, Any]

#: A longer container holds data, not parts of a model.
_LONGEST = 4096
_CONSTANTS = (type(None), bool, int, float, str, bytes, type)


def parts_of(value: Any) -> dict[Any, Any]:
    """Returns the objects that a value holds, each under a key that a copy also has."""
    parts: dict[Any, Any] = {}
    if isinstance(value, FunctionType):
        parts = {0: value.__defaults__, 1: value.__kwdefaults__}
        for name, cell in zip(value.__code__.co_freevars, value.__closure__ or (), strict=True):
            with suppress(ValueError):  # the variable has no value yet
                parts["cell", name] = cell.cell_contents
        if is_users(value.__globals__.get("__name__") or "__main__"):
            names = uses_in(value.__code__).read & value.__globals__.keys()
            parts |= {name: value.__globals__[name] for name in names}
    elif isinstance(value, MethodType):
        parts = {0: value.__func__, 1: value.__self__}
    elif isinstance(value, partial):
        parts = {0: value.func, 1: value.args, 2: value.keywords}
    elif isinstance(value, dict | list | tuple):
        if len(value) <= _LONGEST:
            parts = dict(value.items() if isinstance(value, dict) else enumerate(value))
    elif isinstance(value, SimpleNamespace) or _is_open(type(value)):
        parts = getattr(value, "__dict__", {})
    return {key: part for key, part in parts.items() if not isinstance(part, _CONSTANTS)}


def _is_open(kind: type) -> bool:
    """Keras copies a layer by saving it, which would not keep the layer's references."""
    if hasattr(kind, "trainable_variables"):
        return False
    return hasattr(kind, "named_modules") or is_users(kind.__module__)


def redirected[T](value: T, twins: Twins, kept: Twins | None = None) -> T:
    """Returns the value itself, or a copy that has the twins in place of their originals.

    kept: objects that are not searched, by their ids.
    """
    found, leading = _search(value, twins, kept or {})
    if id(value) not in leading:
        return value
    memo = {key: one for key, one in found.items() if key not in leading} | {**twins}
    changing = [found[key] for key in leading - twins.keys()]
    functions = [one for one in changing if isinstance(one, FunctionType)]
    # Functions may refer to each other, so all exist before the first one gets its variables.
    memo |= {id(function): _unfilled(function, leading) for function in functions}
    # Keras would copy a loss by saving it.
    saved = [one for one in changing if hasattr(type(one), "get_config")]
    memo |= {id(one): object.__new__(type(one)) for one in saved}
    for one in changing:
        if isinstance(one, MethodType):  # ``deepcopy`` would keep its function
            owner = copy.deepcopy(one.__self__, memo)
            memo[id(one)] = MethodType(copy.deepcopy(one.__func__, memo), owner)
    for one in saved:
        vars(memo[id(one)]).update(copy.deepcopy(vars(one), memo))
    for function in functions:
        twin = memo[id(function)]
        for key, part in parts_of(function).items():
            if id(part) not in leading:
                continue
            new = copy.deepcopy(part, memo)
            if isinstance(key, str):
                twin.__globals__[key] = new
            elif isinstance(key, int):
                setattr(twin, ("__defaults__", "__kwdefaults__")[key], new)
            else:
                twin.__closure__[twin.__code__.co_freevars.index(key[1])].cell_contents = new
    return copy.deepcopy(value, memo)


def _search(value: Any, twins: Twins, kept: Twins) -> tuple[dict[int, Any], set[int]]:
    """Returns all that the value holds by id, and the ids of what leads to an original."""
    found = {id(value): value}
    holders = defaultdict(list)
    waiting = [value]
    for one in waiting:  # it grows
        for part in () if id(one) in twins or id(one) in kept else parts_of(one).values():
            holders[id(part)].append(id(one))
            if id(part) not in found:
                found[id(part)] = part
                waiting.append(part)
    leading = [*found.keys() & twins.keys()]
    for key in leading:  # it grows, too
        leading += holders.pop(key, ())
    return found, {*leading}


def _unfilled(function: FunctionType, leading: set[int]) -> FunctionType:
    """Returns a copy that shares all variables but those that must change."""
    changing = [key for key, part in parts_of(function).items() if id(part) in leading]
    cells = zip(function.__code__.co_freevars, function.__closure__ or (), strict=True)
    has_global = any(isinstance(key, str) for key in changing)
    twin = FunctionType(
        function.__code__,
        function.__globals__.copy() if has_global else function.__globals__,
        function.__name__,
        function.__defaults__,
        tuple(CellType() if ("cell", name) in changing else cell for name, cell in cells),
    )
    twin.__kwdefaults__ = function.__kwdefaults__
    vars(twin).update(vars(function))
    return twin
