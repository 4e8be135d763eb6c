"""Fluffle's own strategies by name.

To add a strategy, write a module in ``methods`` that defines a subclass of ``Parameters`` with the
strategy's name.
"""

import inspect
import pkgutil
from collections.abc import Iterator, Mapping
from functools import cache
from importlib import import_module
from typing import Literal, get_args, get_origin

from fluffle.aggregator.strategies import methods
from fluffle.aggregator.strategies.base import Parameters


class _Named(Mapping[str, type[Parameters]]):
    """Imports only the modules that are needed. For example, the strategy ``fedbuff`` is first
    looked up in fedbuff.py.
    """

    def __getitem__(self, name: str) -> type[Parameters]:
        likely = name.replace("-", "_")
        for module in sorted(_modules(), key=lambda module: likely not in module.split(".")):
            if found := _declared(module).get(name):
                return found
        raise KeyError(name)

    def __iter__(self) -> Iterator[str]:
        return (name for module in _modules() for name in _declared(module))

    def __len__(self) -> int:
        return sum(1 for _ in self)


#: The parameters of every strategy, by its name.
STRATEGIES: Mapping[str, type[Parameters]] = _Named()


@cache
def _modules() -> list[str]:
    return [one.name for one in pkgutil.walk_packages(methods.__path__, f"{methods.__name__}.")]


@cache
def _declared(name: str) -> Mapping[str, type[Parameters]]:
    module = import_module(name)
    found = {}
    for made in vars(module).values():
        if inspect.isclass(made) and issubclass(made, Parameters):
            kind = made.model_fields["strategy"].annotation
            if made.__module__ == module.__name__ and get_origin(kind) is Literal:
                found[get_args(kind)[0]] = made
    return found
