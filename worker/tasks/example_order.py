"""Keeps the examples of an ``ArrayTask`` in the order from which the partition was made."""

import logging
from collections.abc import Callable
from copy import deepcopy
from inspect import getattr_static
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fluffle.base.logs import WarnOnce
from fluffle.worker.data.nested_arrays import leaves

_log = logging.getLogger(__name__)


class InFirstOrder:
    """Stands for the method ``dataset`` of a task. If a call returns other targets than the first
    call, the caller gets a copy of the first examples instead. Otherwise ``client_indices`` would
    point to the examples of other clients.
    """

    def __init__(self, task: Any) -> None:
        self._task = task
        #: The first examples, and a copy of their targets, because the caller may change them.
        self._first: tuple[Any, list[NDArray[Any]]] | None = None
        self._differs = False
        self._warn = WarnOnce(_log, in_scripts=True)

    def __getattr__(self, name: str) -> Any:
        """Returns an attribute of the method, such as ``cache_clear`` of a cached one."""
        if name.startswith("_"):  # a copy asks for these before it has a task
            raise AttributeError(name)
        return getattr(type(self._task).dataset, name)

    def __call__(self, *arguments: Any, **named: Any) -> Any:
        kind = type(self._task)
        read: Callable[..., Any] = getattr_static(kind, "dataset").__get__(self._task, kind)
        if arguments or named or not getattr(self._task, "clients", 0):
            return read(*arguments, **named)  # the data of a site may change
        if self._first is not None and self._differs:
            return deepcopy(self._first[0])
        found = read()
        if not (isinstance(found, tuple) and len(found) == 2):
            return found
        if self._first is not None and found is self._first[0]:
            return found
        targets = _targets(found)
        if self._first is None:
            self._first = found, deepcopy(targets)
        if not _are_reordered(self._first[1], targets):
            return found
        self._differs = True
        self._warn(
            "dataset() returns its examples in another order at each call, so this process keeps "
            "the first order. Other processes and runs get other orders. To repeat a run, shuffle "
            "with np.random.default_rng(self.seed)."
        )
        return deepcopy(self._first[0])


def _targets(examples: tuple[Any, Any]) -> list[NDArray[Any]]:
    try:
        return [np.asarray(leaf) for leaf in leaves(examples[1])]
    except TypeError, ValueError, RuntimeError:  # ragged, or on a GPU
        return []


def _are_reordered(first: list[NDArray[Any]], now: list[NDArray[Any]]) -> bool:
    return any(
        one.shape == other.shape and not np.array_equal(one, other, equal_nan=one.dtype.kind == "f")
        for one, other in zip(first, now, strict=False)
    )
