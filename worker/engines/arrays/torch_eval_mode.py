"""Refuses an ``evaluate`` of an ``ArrayTask`` that forgets PyTorch's ``model.eval()``.

In training mode, dropout and batch normalisation give other metrics than the saved model has.
"""

import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from functools import lru_cache
from inspect import isfunction
from typing import Any

from fluffle.schemas import UserError


@contextmanager
def refusing_training_mode(has_statistics: bool) -> Iterator[None]:
    """Raises: UserError if this thread has measured with a layer in training mode. An evaluation
    may fine-tune first, so a call with gradients passes if a call in evaluation mode follows.

    has_statistics: whether the weights include running statistics. Without them, batch
    normalisation needs those of the batch.
    """
    torch = sys.modules["torch"]
    thread = threading.get_ident()
    # torch.compile would trace the hook. PyTorch can tell since version 2.3.
    is_compiling = getattr(getattr(torch, "compiler", None), "is_dynamo_compiling", bool)
    #: By id, because some modules have no hash.
    last_in_training: dict[int, Any] = {}
    without_gradients: dict[int, Any] = {}

    def note(module: Any, inputs: object) -> None:
        if is_compiling() or threading.get_ident() != thread:
            return
        is_compiled = type(module).__name__ in ("OptimizedModule", "RecursiveScriptModule")
        for layer in module.modules() if is_compiled else [module]:
            if not (getattr(layer, "training", False) and _depends_on_mode(layer)):
                last_in_training.pop(id(layer), None)
            elif torch.is_grad_enabled():
                last_in_training[id(layer)] = layer
            else:
                without_gradients[id(layer)] = layer

    with torch.nn.modules.module.register_module_forward_pre_hook(note):
        yield
    for layer in (without_gradients | last_in_training).values():
        if has_statistics or not _tracks_statistics(layer):
            raise UserError(
                f"evaluate() runs {_name(layer)} in training mode, so its metrics are not those of "
                "the saved model. Call model.eval() in evaluate(). If you want training mode, set "
                "corrects_mode = False in the task."
            )


def _name(layer: Any) -> str:
    return getattr(layer, "original_name", type(layer).__name__)  # a script has the first


def _tracks_statistics(layer: Any) -> bool:
    return bool(getattr(layer, "track_running_stats", False))


def _depends_on_mode(layer: Any) -> bool:
    # Dropout layers call their rate p. Recurrent and attention layers call it dropout.
    rate = getattr(layer, "p" if "Dropout" in _name(layer) else "dropout", 0.0)
    drops = isinstance(rate, float) and rate > 0
    kind: type = type(layer)
    return drops or _tracks_statistics(layer) or _reads_mode(kind)


@lru_cache(maxsize=1024)
def _reads_mode(kind: type) -> bool:
    """Returns whether a class from outside PyTorch reads ``self.training``, as for
    ``functional.dropout``.
    """
    own = (one for one in kind.__mro__ if one.__module__.partition(".")[0] != "torch")
    members = (member for one in own for member in vars(one).values())
    functions = (getattr(member, "__wrapped__", member) for member in members)
    return any("training" in one.__code__.co_names for one in functions if isfunction(one))
