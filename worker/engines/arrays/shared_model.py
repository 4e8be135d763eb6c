"""Lets the threads of a process take turns if an ``ArrayTask`` may keep one model for all clients.

Such a task loads the weights into its model at each call. Without turns, an evaluation or another
training could load other weights in the middle of a training, even with one slot. A model can be
anywhere, for example in a dict or a closure, so a library that has models is reason enough.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, nullcontext
from functools import lru_cache
from typing import Any

from fluffle.base.generators import ONE_AT_A_TIME
from fluffle.worker.tasks.arrays import ArrayTask

#: Models of PyTorch, Keras and scikit-learn have one of these methods.
_METHODS_OF_MODELS = ("load_state_dict", "set_weights", "set_params")
_LIBRARIES = ("torch", "sklearn")


def using_model_of(task: ArrayTask) -> AbstractContextManager[Any]:
    """Returns a context in which no other thread uses a model that the task may keep."""
    has_library = any(name in sys.modules for name in _LIBRARIES)
    if task.seeds_generators and (has_library or uses_keras(task)):
        return ONE_AT_A_TIME
    keeps_model = any(map(_is_model, set(map(type, kept_by(task)))))
    return ONE_AT_A_TIME if keeps_model else nullcontext()


def uses_keras(task: ArrayTask) -> bool:
    """Returns whether the task or its file has something of Keras or TensorFlow. Their import shows
    nothing, because Fluffle imports them, too, and their generators never show their use.
    """
    if "tensorflow" not in sys.modules or "keras" not in sys.modules:
        return False
    module = sys.modules.get(type(task).__module__)
    values = [*kept_by(task), *(vars(module).values() if module else ())]
    names = (v.__name__ if isinstance(v, type(sys)) else type(v).__module__ for v in values)
    return any(str(name).partition(".")[0] in ("keras", "tensorflow") for name in names)


def kept_by(task: ArrayTask) -> Iterator[object]:
    """Yields the attributes of the task and its classes, and the global variables that the task's
    methods use.
    """
    yield from list(vars(task).values())
    for kind in type(task).__mro__:
        if kind is ArrayTask:
            return
        for member in list(vars(kind).values()):
            yield member
            if hasattr(type(member), "__globals__"):
                yield from (member.__globals__.get(name) for name in member.__code__.co_names)


@lru_cache(maxsize=256)
def _is_model(kind: type) -> bool:
    return any(hasattr(kind, method) for method in _METHODS_OF_MODELS)
