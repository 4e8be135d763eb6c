"""Carries what a script has set in the user's modules, as in ``config.RATE = 0.1``, to another
process, which imports these modules afresh.
"""

import sys
from argparse import Namespace
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, is_dataclass
from functools import reduce
from importlib import import_module
from types import ModuleType, SimpleNamespace
from typing import NamedTuple

from fluffle.base.user_frames import OWN_MODULE
from fluffle.plugins.captured_globals import Walk, is_constant, is_users, variable

#: A longer or deeper container holds data, which each process reads for itself.
_MAX_ENTRIES = 1000
_MAX_DEPTH = 4


class _Setting(NamedTuple):
    module: str
    #: The attribute's name, after that of its class if it has one.
    path: tuple[str, ...]
    value: object


@dataclass(frozen=True)
class ModuleSettings:
    """The plain values that some classes read from the user's modules."""

    settings: list[_Setting]

    @classmethod
    def read_by(cls, kinds: Iterable[type]) -> ModuleSettings:
        """Returns the values as they are now. What the classes' own code assigns, such as a flag
        that says that the data are loaded, belongs to each process.
        """
        walk = Walk(lambda one: None)
        for _ in walk.leaves(variable(kind.__name__, kind) for kind in kinds):
            pass
        names = walk.words - walk.changed
        return cls(
            [
                _Setting(name, path, value)
                for name, module in [*sys.modules.items()]
                if name in walk.modules or name in walk.words
                if name != "__main__" and not name.startswith(OWN_MODULE) and is_users(name)
                if getattr(module, "__file__", None)
                for path, value in _attributes(module)
                if path[-1] in names and not path[-1].startswith("__") and _is_plain(value)
            ]
        )

    def __call__(self) -> None:
        for module, (*holder, name), value in self.settings:
            setattr(reduce(getattr, holder, import_module(module)), name, value)


def _attributes(module: ModuleType) -> Iterator[tuple[tuple[str, ...], object]]:
    for name, value in [*vars(module).items()]:
        yield (name,), value
        if isinstance(value, type) and value.__module__ == module.__name__:
            yield from (((name, key), member) for key, member in vars(value).items())


def _is_plain(value: object, depth: int = _MAX_DEPTH) -> bool:
    # The members of an enumeration can be numbers, too, but cannot be assigned.
    if is_constant(value):
        return type(value).__module__ in ("builtins", "numpy")
    if isinstance(value, Namespace | SimpleNamespace) or is_dataclass(type(value)):
        value = getattr(value, "__dict__", None)
    if type(value) is dict:
        value = [*value, *value.values()]
    if type(value) is not list or len(value) > _MAX_ENTRIES or not depth:
        return False
    return all(_is_plain(entry, depth - 1) for entry in value)
