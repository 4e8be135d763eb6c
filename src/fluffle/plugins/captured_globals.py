"""What a class from a notebook or a script takes from its surroundings.

A run stores the text of such a class, but not the cells around it. So the constants and functions
that the class names get a hash each, by which a table notices that they have changed.
"""

from __future__ import annotations

import dis
import hashlib
import inspect
from argparse import Namespace
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import is_dataclass
from functools import cached_property, partial
from types import CodeType, FunctionType, SimpleNamespace

from fluffle.base.errors import UserError
from fluffle.plugins import user_code
from fluffle.plugins.code_files import is_installed
from fluffle.plugins.normalised_code import normalise_code

#: A longer tuple holds data, not settings.
_LONGEST = 100
_STORES = ("STORE_GLOBAL", "STORE_DEREF", "STORE_ATTR")


def hash_used_globals(names: Iterable[str]) -> dict[str, str]:
    """Returns a hash for each name that these classes use, if this process has defined them."""
    waiting: list[tuple[str, object]] = []
    for name in names:
        with suppress(UserError):  # another process has defined the class
            if kind := user_code.find_local_class(name, "class"):
                waiting += _members(kind)
    hashes = {}
    visited = set()
    while waiting:
        name, value = waiting.pop()
        if _is_constant(value):
            hashes[name] = hash_of(value)
        elif id(value) not in visited:
            visited.add(id(value))
            waiting += _used_by(name, value)
    return dict(sorted(hashes.items()))


def hash_of(constant: object) -> str:
    """Returns a short hash. The value itself is not stored, because it may be a password."""
    return hashlib.sha256(ascii(constant).encode()).hexdigest()[:16]


def _is_constant(value: object) -> bool:
    """A list is left out, because a class may collect its observations in one."""
    if type(value) is tuple:
        return len(value) <= _LONGEST and all(map(_is_constant, value))
    return value is None or isinstance(value, bool | int | float | str | bytes)


def _is_users(value: type | FunctionType) -> bool:
    return not is_installed(value.__module__ or "builtins")


def _used_by(name: str, value: object) -> Iterator[tuple[str, object]]:
    if isinstance(value, staticmethod | classmethod):
        yield name, value.__func__
    elif isinstance(value, cached_property):
        yield name, value.func
    elif isinstance(value, partial):
        yield from [(name, value.func), (f"{name}.args", value.args)]
        yield from ((f"{name}.{key}", one) for key, one in value.keywords.items())
    elif isinstance(value, type) and _is_users(value):
        yield from _members(value)
    elif isinstance(value, FunctionType) and _is_users(value):
        yield from _named_in(name, value)


def _members(kind: type) -> Iterator[tuple[str, object]]:
    yield from ((base.__name__, base) for base in kind.__bases__)
    for name, member in vars(kind).items():
        if not name.startswith("_") or isinstance(member, FunctionType):
            yield f"{kind.__name__}.{name}", member


def _named_in(name: str, function: FunctionType) -> Iterator[tuple[str, object]]:
    with suppress(Exception):  # a function may have no text, or its file may have changed
        yield name, normalise_code(inspect.getsource(function).encode())
    yield f"the defaults of {name}", function.__defaults__
    steps = [*_instructions(function.__code__)]
    read = {step.argval for step in steps if step.opname == "LOAD_GLOBAL"}
    named = {key: function.__globals__[key] for key in sorted(read & function.__globals__.keys())}
    for key, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # the variable has no value yet
            named[key] = cell.cell_contents
    # What a function changes, such as a counter, is no setting.
    changed = {step.argval for step in steps if step.opname in _STORES}
    words = {step.argval for step in steps if isinstance(step.argval, str)} - changed
    for key in sorted(named.keys() - changed):
        yield key, named[key]
        # Other entries, such as the folder of a run, may differ without an effect.
        entries = _entries_of(named[key])
        yield from ((f"{key}.{word}", entries[word]) for word in sorted(words) if word in entries)


def _entries_of(value: object) -> dict[str, object]:
    """Returns the entries of an object in which scripts keep their settings."""
    if isinstance(value, Namespace | SimpleNamespace) or is_dataclass(type(value)):
        return getattr(value, "__dict__", {})
    return value if type(value) is dict else {}


def _instructions(code: CodeType) -> Iterator[dis.Instruction]:
    yield from dis.get_instructions(code)
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _instructions(constant)
