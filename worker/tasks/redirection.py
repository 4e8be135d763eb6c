"""Lets a user's functions use the copy of a model that a trainer has, and not the original.

A lambda in a model, or a loss with a penalty, holds the original in a closure or in a global
variable, and ``copy.deepcopy`` copies no function. This module copies exactly the functions and
objects that lead to the original. All others stay shared, and the user's objects never change.
"""

import copy
from collections import defaultdict
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from types import CellType, FunctionType, MethodType, SimpleNamespace
from typing import Any, cast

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
    return cast("T", _twin_of(value, _leading(value, twins, kept or {}), {**twins}))


def _twin_of(one: Any, leading: set[int], made: dict[int, Any]) -> Any:
    """made: the twins so far, by their originals' ids."""
    if id(one) not in leading or id(one) in made:
        return made.get(id(one), one)
    parts = {key: part for key, part in parts_of(one).items() if id(part) in leading}
    if isinstance(one, MethodType | partial | tuple):
        twin = _rebuilt(one, {key: _twin_of(part, leading, made) for key, part in parts.items()})
        return made.setdefault(id(one), twin)
    # Its parts may lead back to it, so it exists before they do.
    twin = made[id(one)] = _unfilled(one, leading)
    for key, part in parts.items():
        _put(twin, key, _twin_of(part, leading, made))
    if isinstance(twin, dict) and any(id(key) in made for key in twin):
        for key in [*twin]:  # all, so that the order stays
            twin[made.get(id(key), key)] = twin.pop(key)
    return twin


def _leading(value: Any, twins: Twins, kept: Twins) -> set[int]:
    """Returns the ids of all that the value holds, and that leads to an original."""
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
    return {*leading}


def _rebuilt(one: Any, new: Mapping[int, Any]) -> Any:
    """Returns a copy of what cannot be changed, with these new parts."""
    if isinstance(one, MethodType):
        return MethodType(new.get(0, one.__func__), new.get(1, one.__self__))
    if isinstance(one, partial):
        twin = type(one)(new.get(0, one.func), *new.get(1, one.args), **new.get(2, one.keywords))
        vars(twin).update(vars(one))
        return twin
    return getattr(one, "_make", type(one))(new.get(place, part) for place, part in enumerate(one))


def _put(twin: Any, key: Any, part: Any) -> None:
    """Replace a part, whose key is that of ``parts_of``."""
    if isinstance(twin, dict | list):
        twin[key] = part
    elif not isinstance(twin, FunctionType):
        vars(twin)[key] = part
    elif isinstance(key, str):
        twin.__globals__[key] = part
    elif isinstance(key, int):
        setattr(twin, ("__defaults__", "__kwdefaults__")[key], part)
    else:
        assert twin.__closure__ is not None
        twin.__closure__[twin.__code__.co_freevars.index(key[1])].cell_contents = part


def _unfilled(one: Any, leading: set[int]) -> Any:
    """Returns a copy whose parts can be replaced without a change to the original."""
    if isinstance(one, FunctionType):
        return _unfilled_function(one, leading)
    if isinstance(one, dict | list):
        return copy.copy(one)
    # Keras would copy a loss by saving it, and a class's own way may share the attributes.
    if not hasattr(type(one), "get_config") and vars(twin := copy.copy(one)) is not vars(one):
        return twin
    twin = object.__new__(type(one))
    vars(twin).update(vars(one))
    return twin


def _unfilled_function(function: FunctionType, leading: set[int]) -> FunctionType:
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
