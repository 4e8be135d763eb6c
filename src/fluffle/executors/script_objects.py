"""Pickles the objects of a script on which cloudpickle fails."""

from annotationlib import Format, ForwardRef, get_annotations
from contextlib import suppress
from functools import cache, lru_cache, wraps
from types import FunctionType
from typing import Any, TypeAliasType

import cloudpickle

from fluffle.base.signatures import signature_of

_CACHED = type(cache(len))


def reduce_script_object(value: Any) -> Any:
    """Returns how to pickle this value, or NotImplemented for the usual way."""
    if isinstance(value, ForwardRef):  # it holds all variables of the script
        return ForwardRef, (value.__forward_arg__,)
    # These two are pickled by name, but another process does not run the script.
    if isinstance(value, TypeAliasType) and value.__module__ == "__main__":
        return ForwardRef, (value.__name__,)
    if isinstance(value, _CACHED):
        function: Any = value.__wrapped__
        if value.__module__ == "__main__" or "<locals>" in getattr(function, "__qualname__", ""):
            takes_nothing = (
                isinstance(function, FunctionType) and not signature_of(function).parameters
            )
            if takes_nothing and value.cache_info().currsize:
                # A new call may draw other random numbers, such as another split.
                with suppress(Exception):  # what cannot be pickled is computed again
                    return _computed, (function, cloudpickle.dumps(value()))
            return _cached, (function, value.cache_parameters())
    return NotImplemented


def with_quoted_annotations(function: FunctionType) -> FunctionType:
    """Returns a copy whose annotations are texts, and so may have names that do not exist."""
    twin = FunctionType(
        function.__code__,
        function.__globals__,
        function.__name__,
        function.__defaults__,
        function.__closure__,
        function.__kwdefaults__,
    )
    for name in ("__module__", "__qualname__", "__doc__", "__dict__"):
        setattr(twin, name, getattr(function, name))
    twin.__annotations__ = get_annotations(function, format=Format.STRING)
    return twin


def _computed(function: Any, result: bytes) -> Any:
    return cache(wraps(function)(lambda: cloudpickle.loads(result)))


def _cached(function: Any, parameters: dict[str, Any]) -> Any:
    return lru_cache(**parameters)(function)
