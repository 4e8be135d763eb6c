"""Finds what a user's class takes from its surroundings.

The text of a class does not show the values that it reads: global variables, closures, default
arguments, and the functions that it calls, with their own values. This module follows the names in
the bytecode to all of them. It executes none of the user's functions.
"""

import hashlib
import inspect
import sys
from argparse import Namespace
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import is_dataclass
from functools import cache, cached_property, partial
from importlib.util import resolve_name
from types import CodeType, FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import NamedTuple

from fluffle.base.user_frames import OWN_MODULE
from fluffle.plugins.code_files import is_installed
from fluffle.plugins.function_uses import instructions, uses_in
from fluffle.plugins.normalised_code import normalise_code

#: A longer tuple holds data, not settings.
_LONGEST = 100
#: The entries of a larger container share its name. Of a huge one, only a sample is followed.
_NAMED_ENTRIES = 16
_SAMPLE = 2000
#: The value of a key that the code asks for, but a dict lacks.
_ABSENT = "(absent)"


class Captured(NamedTuple):
    """A value that a class reads."""

    #: As the user's code names it, such as ``args.rate``.
    name: str
    value: object
    #: The id of the object that the variable at the beginning of the name has.
    root: int
    #: Whether the code names this very value, and not only something that contains it.
    is_named: bool = True

    def part(self, suffix: str, value: object, is_named: bool = False) -> Captured:
        """Returns a value that this one contains."""
        return Captured(self.name + suffix, value, self.root, is_named and self.is_named)


def variable(name: str, value: object, is_named: bool = True) -> Captured:
    """Returns a value that is no part of another."""
    return Captured(name, value, id(value), is_named)


def hash_of(constant: object) -> str:
    """Returns a short hash. The value itself is not stored, because it may be a password."""
    return hashlib.sha256(ascii(constant).encode()).hexdigest()[:16]


def is_constant(value: object) -> bool:
    """Returns whether this is a number, a text, or a short tuple of them."""
    if type(value) is tuple:
        return len(value) <= _LONGEST and all(map(is_constant, value))
    return value is None or isinstance(value, bool | int | float | str | bytes)


@cache
def is_users(module: str | None) -> bool:
    """Returns whether the module of this name has the user's own code."""
    return (module or "").startswith(OWN_MODULE) or not is_installed(module or "builtins")


class Walk:
    """Goes from some values to all that they read."""

    def __init__(
        self,
        parts_of: Callable[[Captured], Iterable[Captured] | None],
        without_outputs: bool = False,
    ) -> None:
        """parts_of: returns the parts of a library's object; None for all other values.

        without_outputs: leave out the values that only name files to which the code writes.
        """
        self._parts_of = parts_of
        self._without_outputs = without_outputs
        #: The modules that the functions import while they run, and their environment variables.
        self.imports: set[str] = set()
        self.environment: set[str] = set()
        #: All names and texts in the functions so far.
        self.words: set[str] = set()
        #: The outer variables that these functions assign, and the attributes of global ones.
        self.changed: set[str] = set()
        #: All attributes that they assign.
        self.assigned: set[str] = set()
        #: The names of the modules that it has reached, or whose classes or functions it has.
        self.modules: set[str] = set()
        #: It keeps the objects, so that no id is used twice.
        self._visited: dict[int, object] = {}
        #: The attributes that no function has named so far.
        self._unnamed: list[tuple[str, Captured]] = []

    def leaves(self, roots: Iterable[Captured]) -> Iterator[Captured]:
        """Yields the constants, the code of functions, and the objects without known parts."""
        waiting = [*roots]
        while waiting:
            for one in waiting:  # it grows
                if is_constant(one.value) or (parts := self._parts(one)) is None:
                    yield one
                elif id(one.value) not in self._visited:
                    self._visited[id(one.value)] = one.value
                    with suppress(Exception):  # any object may fail to show its parts
                        waiting += parts
            waiting = [one for word, one in self._unnamed if word in self.words]
            self._unnamed = [pair for pair in self._unnamed if pair[0] not in self.words]

    def _parts(self, one: Captured) -> Iterable[Captured] | None:
        value = one.value
        kind = type(value)
        if isinstance(value, FunctionType):
            return self._of_function(one, value)
        if isinstance(value, type):
            self.modules.add(value.__module__)
            return _members(value) if is_users(value.__module__) else ()
        if isinstance(value, ModuleType):
            self.modules.add(value.__name__)
            return self._attributes(one) if is_users(value.__name__) else ()
        if isinstance(value, partial):
            given = {"args": value.args, **value.keywords}
            named = [one.part(f".{key}", part, True) for key, part in given.items()]
            return [one.part("", value.func, True), *named]
        if isinstance(value, MethodType):
            return [one.part("", value.__func__, True), one.part(".self", value.__self__)]
        if isinstance(value, cached_property | property):
            return [one.part("", getattr(value, "func", None) or value.fget, True)]  # type: ignore[union-attr]
        if (wrapped := inspect.getattr_static(value, "__wrapped__", None)) is not None:
            is_method = isinstance(value, staticmethod | classmethod)
            return [one.part("", value.__func__ if is_method else wrapped, True)]  # type: ignore[attr-defined]
        if (parts := self._parts_of(one)) is not None:
            return parts
        if isinstance(value, dict | list | tuple | set | frozenset):
            return entries_of(one)
        is_plain = isinstance(value, Namespace | SimpleNamespace)
        if is_plain or is_users(kind.__module__):
            return self._attributes(one, is_plain or is_dataclass(kind))
        return None

    def _attributes(self, one: Captured, are_settings: bool = False) -> Iterator[Captured]:
        """Those that no code names, such as the folder of a run, may differ without an effect."""
        slots = [name for name in getattr(one.value, "__slots__", ()) if hasattr(one.value, name)]
        found = {name: getattr(one.value, name) for name in slots}
        for name, value in (found | getattr(one.value, "__dict__", {})).items():
            if not name.startswith("__"):
                self._unnamed.append((name, one.part(f".{name}", value, are_settings)))
        yield one.part("", type(one.value))

    def _of_function(self, one: Captured, function: FunctionType) -> Iterator[Captured]:
        named = {}
        for key, cell in zip(
            function.__code__.co_freevars, function.__closure__ or (), strict=True
        ):
            with suppress(ValueError):  # the variable has no value yet
                named[key] = cell.cell_contents
        module = function.__globals__.get("__name__") or "__main__"
        if not is_users(module):
            # Such as the arguments of ``torch_task``, or the function inside a decorator.
            is_own = module.startswith("fluffle.worker.tasks.")
            yield from (variable(key, value, False) for key, value in named.items() if is_own)
            yield one.part("", getattr(function, "__wrapped__", function.__qualname__))
            return
        yield _code_of(one, function)
        yield variable(f"the defaults of {one.name}", function.__defaults__)
        yield variable(f"the keyword defaults of {one.name}", function.__kwdefaults__)
        uses = uses_in(function.__code__, self._without_outputs)
        self.modules.add(module)
        self.words |= uses.words
        self.changed |= uses.changed | uses.assigned_to_globals
        self.assigned |= uses.assigned
        named |= {key: function.__globals__[key] for key in uses.read & function.__globals__.keys()}
        self.environment |= uses.environment
        self.environment |= {
            name for key in uses.environment_by if type(name := named.get(key)) is str
        }
        for name in uses.imports:
            with suppress(ImportError):  # the function reports it
                self.imports.add(resolve_name(name, function.__globals__.get("__package__")))
        # What a function changes, such as a counter, is no setting.
        for key in sorted(named.keys() - uses.changed - uses.outputs):
            found = variable(key, value := named[key])
            if type(value) is dict and key not in uses.read_whole:
                for word in sorted(word for name, word in uses.keys if name == key):
                    yield found.part(f".{word}", value.get(word, _ABSENT), word in value)
            elif not key.startswith("__"):
                yield found


def _members(kind: type) -> Iterator[Captured]:
    yield from (variable(base.__name__, base) for base in kind.__bases__)
    for name, member in vars(kind).items():
        if not name.startswith(("__", "_fluffle", "_given")) or isinstance(member, FunctionType):
            yield variable(f"{kind.__name__}.{name}", member)


def entries_of(one: Captured) -> Iterator[Captured]:
    """Yields the parts of a container."""
    value = one.value
    if isinstance(value, Mapping):
        yield one.part("", hash_of([key for key in value if is_constant(key)]))
        keys, parts = [*value], [*value.values()]
    elif isinstance(value, set | frozenset):
        yield one.part("", hash_of(sorted(map(ascii, filter(is_constant, value)))))
        return
    else:
        assert isinstance(value, list | tuple)
        yield one.part("", len(value))
        keys, parts = [*range(len(value))], [*value]
    if len(parts) <= _NAMED_ENTRIES and all(isinstance(key, int | str) for key in keys):
        yield from (one.part(f"[{key!r}]", part) for key, part in zip(keys, parts, strict=True))
        return
    yield one.part("", hash_of([part for part in parts if isinstance(part, int | float)]))
    yield from (one.part("", part) for part in parts[:: len(parts) // _SAMPLE + 1])


def _code_of(one: Captured, function: FunctionType) -> Captured:
    """The text of a lambda would be its whole line, and a console has no text at all."""
    if function.__name__ != "<lambda>":
        with suppress(Exception):
            return one.part("", normalise_code(inspect.getsource(function).encode()), True)
    steps = [
        (step.opname, sorted(map(ascii, value)) if isinstance(value, frozenset) else value)
        for step in instructions(function.__code__)
        if not isinstance(value := step.argval, CodeType)
    ]
    return one.part(" (Python {}.{})".format(*sys.version_info), hash_of(steps), True)
