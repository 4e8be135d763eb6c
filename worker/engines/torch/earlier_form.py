"""Keeps the result of a loss or a metric that was written for release 0.3.0.

That release gave every function targets in the shape and the dtype of the outputs. A function still
gets this form if it fails with that of a plain loop, or compares each example with all others.
"""

from __future__ import annotations

import copy
import warnings
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

import torch
from torch import nn

from fluffle.base.generators import seeded
from fluffle.worker.engines.torch.watching import Crossings
from fluffle.worker.tasks.torch.task import Measure, TorchTask

#: The examples of a made-up batch, and how many such batches are tried. Made-up values give the
#: same answer in each process, whichever examples it has.
_EXAMPLES = 3
_TRIES = 4

#: For each task: the calls that were decided, each with its warning if it needs the earlier form.
_decided: WeakKeyDictionary[TorchTask, dict[tuple[object, ...], str]] = WeakKeyDictionary()


class Compared(NamedTuple):
    """The arguments of a loss or a metric."""

    outputs: Any
    y: Any


class _Seen(NamedTuple):
    crossings: int
    #: Whether the value depends on which output has which target.
    has_pairs: bool


def warnings_of(task: TorchTask) -> list[str]:
    """Returns a line for each function that has needed the earlier form so far."""
    return [*dict.fromkeys(filter(None, _decided.get(task, {}).values()))]


class Caller:
    """Calls the functions of one task."""

    def __init__(self, task: TorchTask) -> None:
        self._decided = _decided.setdefault(task, {})

    def prepared(
        self, name: str, function: Measure, plain: Compared, earlier: Compared
    ) -> Callable[[], Any]:
        """Returns the call of a function in the form that it needs."""
        if all(map(_is_alike, plain, earlier)):
            return partial(function, *plain)
        key = (name, torch.is_grad_enabled(), *map(_kind, plain))
        is_first = key not in self._decided
        if is_first:
            why = None
            if _crosses(function, plain, earlier):
                why = "compares each example with all others"
            elif _overflows(function, plain):
                why = "overflows"
            self._decided[key] = _warning(name, why, plain, earlier) if why else ""
        if self._decided[key]:
            return partial(function, *earlier)

        def call() -> Any:
            try:
                value = function(*plain)
                if is_first:
                    _try_gradient(value, plain.outputs)
                return value
            except torch.OutOfMemoryError:
                raise
            except Exception as error:
                try:
                    value = function(*earlier)
                except Exception:
                    raise error from None
            self._decided[key] = _warning(name, "fails", plain, earlier)
            return value

        return call


def _try_gradient(value: Any, outputs: Any) -> None:
    """Some of PyTorch's losses refuse a dtype only when they compute the gradient."""
    if all(isinstance(one, torch.Tensor) and one.requires_grad for one in (value, outputs)):
        torch.autograd.grad(value.sum(), outputs, retain_graph=True, allow_unused=True)


def _is_alike(first: Any, second: Any) -> bool:
    has_same_shape = getattr(first, "shape", None) == getattr(second, "shape", None)
    return first is second or (has_same_shape and _kind(first) == _kind(second))


def _kind(value: Any) -> object:
    return (value.ndim, value.dtype) if isinstance(value, torch.Tensor) else type(value)


def _warning(name: str, why: str, plain: Compared, earlier: Compared) -> str:
    def shown(value: Any) -> str:
        if not isinstance(value, torch.Tensor):
            return type(value).__name__
        return f"{str(value.dtype).removeprefix('torch.')}{list(value.shape)}"

    return (
        f"{name} {why} with what a DataLoader gives: outputs {shown(plain.outputs)} and targets "
        f"{shown(plain.y)}. So it gets {shown(earlier.outputs)} and {shown(earlier.y)}, as in "
        "release 0.3.0. Convert them in the function, as in y.view_as(outputs).float()."
    )


def _overflows(function: Measure, plain: Compared) -> bool:
    """Returns whether targets in bytes give a wrong value, as in ``2 * y - 1``."""
    outputs, y = plain
    if not (isinstance(outputs, torch.Tensor) and getattr(y, "dtype", None) == torch.uint8):
        return False

    def value(targets: torch.Tensor) -> torch.Tensor:
        with seeded(0), torch.no_grad():
            return torch.as_tensor(function(outputs.clone(), targets)).float()

    with suppress(Exception):  # the real call shows the error
        return not all(
            torch.allclose(value(one.clone()), value(one.long()), equal_nan=True)
            for one in (torch.zeros_like(y), torch.ones_like(y))
        )
    return False


def _crosses(function: Measure, plain: Compared, earlier: Compared) -> bool:
    """Returns whether only the plain form pairs each output with all targets."""
    outputs, y = plain
    if not all(isinstance(one, torch.Tensor) and one.ndim for one in (*plain, earlier.y)):
        return False
    if y.shape == earlier.y.shape or y.numel() != outputs.numel() or len(y) != len(outputs):
        return False
    now = _tried(function, plain)
    if now is None or (now.has_pairs and not now.crossings):
        return False
    before = _tried(function, earlier)
    if before is None:
        return False
    # NumPy's operations cannot be counted.
    return before.crossings < now.crossings or (before.has_pairs and not now.has_pairs)


def _tried(function: Measure, like: Compared) -> _Seen | None:
    """Calls the function with made-up batches of this form. Returns None if it fails."""
    crossings = Crossings(_EXAMPLES**2 * like.y[0].numel())
    has_pairs = False
    try:
        if isinstance(function, nn.Module):  # it may count its calls
            function = copy.deepcopy(function)
        with seeded(0), torch.no_grad(), warnings.catch_warnings(action="ignore"):
            for number in range(_TRIES):
                outputs, y = _made_up(like, are_probabilities=number % 2 == 0)
                try:
                    with crossings:
                        value = function(outputs.clone(), y.clone())
                    other = function(outputs, y.roll(1, 0))
                except (RuntimeError, ValueError, AssertionError):
                    if number % 2 == 0:
                        raise
                    continue  # the function takes only probabilities
                values = (torch.as_tensor(one).float().mean() for one in (value, other))
                has_pairs |= not torch.allclose(*values, rtol=1e-4, atol=1e-7, equal_nan=True)
    except Exception:
        return None
    return _Seen(crossings.count, has_pairs)


def _made_up(like: Compared, are_probabilities: bool) -> Compared:
    """Returns targets of 0 and 1, and outputs that mostly agree with them."""
    y = torch.rand(_EXAMPLES, like.y[0].numel()) < 0.5
    y[1] = ~y[0]
    outputs = 0.05 + 0.6 * y + 0.3 * torch.rand(y.shape)
    if not are_probabilities:
        outputs = outputs.logit()
    pairs = zip((outputs, y), like, strict=True)
    return Compared(*(new.reshape(_EXAMPLES, *old.shape[1:]).to(old) for new, old in pairs))
