"""Lets the threads of a process take turns if an ``ArrayTask`` may keep one model for all clients.

Such a task loads the weights into its model at each call. Without turns, an evaluation or another
training could load other weights in the middle of a training, even with one slot. A model can be
anywhere, for example in a dict or a closure, so a library that has models is reason enough.
"""

import sys
from contextlib import AbstractContextManager, nullcontext
from functools import lru_cache
from inspect import isfunction
from typing import Any

from fluffle.base.global_random import ONE_AT_A_TIME
from fluffle.worker.tasks.array_task import ArrayTask

#: Models of PyTorch, Keras and scikit-learn have one of these methods.
_METHODS_OF_MODELS = ("load_state_dict", "set_weights", "set_params")
_LIBRARIES = ("torch", "sklearn")
_CONTAINERS = (dict, list, tuple)
#: Larger or deeper containers hold data, and a search in them would slow down each training.
_SMALL = 16
_DEPTH = 2


def using_model_of(task: ArrayTask) -> AbstractContextManager[Any]:
    """Returns a context in which no other thread uses a model that the task may keep."""
    has_library = any(name in sys.modules for name in _LIBRARIES)
    if task.seeds_generators and (has_library or uses_keras(task)):
        return ONE_AT_A_TIME
    keeps_model = any(map(_is_model, set(map(type, reachable_objects(task)))))
    return ONE_AT_A_TIME if keeps_model else nullcontext()


def uses_keras(task: ArrayTask) -> bool:
    """Returns whether the task or its file has something of Keras or TensorFlow. Their import shows
    nothing, because Fluffle imports them, too, and their generators never show their use.
    """
    if "tensorflow" not in sys.modules or "keras" not in sys.modules:
        return False
    values = reachable_objects(task)
    names = (v.__name__ if isinstance(v, type(sys)) else type(v).__module__ for v in values)
    return any(str(name).partition(".")[0] in ("keras", "tensorflow") for name in names)


def reachable_objects(task: ArrayTask) -> list[object]:
    """Returns the attributes of the task and its classes, the global variables of their files, and
    what small dicts, lists and tuples among these contain.
    """
    kinds = type(task).__mro__
    own = kinds[: kinds.index(ArrayTask)]
    members = [member for kind in own for member in list(vars(kind).values())]
    files = {id(one.__globals__): one.__globals__ for one in members if isfunction(one)}
    variables = [v for file in files.values() for k, v in list(file.items()) if k[:2] != "__"]
    found = newest = [*vars(task).values(), *members, *variables]
    for _ in range(_DEPTH):
        small = [one for one in newest if type(one) in _CONTAINERS and len(one) <= _SMALL]
        newest = [v for one in small for v in list(one.values() if type(one) is dict else one)]
        found = found + newest
    return found


@lru_cache(maxsize=256)
def _is_model(kind: type) -> bool:
    return any(hasattr(kind, method) for method in _METHODS_OF_MODELS)
