"""Watches which of PyTorch's functions a user's code calls. It changes nothing."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, SupportsFloat

import torch
from torch.overrides import TorchFunctionMode

from fluffle.worker.engines.torch.targets import IGNORED, Targets

_LOSSES_OF_CLASSES = {"cross_entropy", "nll_loss"}
_DIVISIONS = {"div", "idiv", "truediv", "itruediv", "divide", "true_divide"}
#: After these functions, a mean is still a mean over the same things.
_KEEP_MEANS = _DIVISIONS | {
    *("add", "radd", "iadd", "sub", "isub", "mul", "rmul", "imul", "neg"),
    *("mean", "sum", "float", "to", "clone", "squeeze", "nan_to_num"),
}
#: After these functions, labels are still the numbers of the same classes.
_KEEP_LABELS = {
    *("getitem", "view", "view_as", "reshape", "flatten", "squeeze", "unsqueeze", "contiguous"),
    *("long", "to", "type", "cpu", "cuda", "clone", "detach", "get", "masked_select"),
    *("clamp", "clamp_min", "masked_fill"),  # as before a mask leaves out the ignored ones
}
#: These functions take labels as positions.
_TAKE_POSITIONS = _LOSSES_OF_CLASSES | {
    *("multi_margin_loss", "one_hot", "gather", "take_along_dim", "scatter", "getitem", "setitem"),
    "eq",  # as in y[:, None] == torch.arange(classes)
}


class _Watcher(TorchFunctionMode):
    def __torch_function__(
        self,
        func: Callable[..., Any],
        types: Any,
        args: tuple[Any, ...] = (),
        kwargs: dict[str, Any] | None = None,
    ) -> Any:
        result = func(*args, **(kwargs or {}))
        if not torch.compiler.is_compiling() and isinstance(result, torch.Tensor):
            self.note(getattr(func, "__name__", "").strip("_"), args, kwargs or {}, result)
        return result

    def note(
        self, name: str, args: tuple[Any, ...], options: dict[str, Any], result: torch.Tensor
    ) -> None:
        """Note a call. name: the function's, without underscores at its ends."""
        raise NotImplementedError


class Divisors(_Watcher):
    """Sees by which number a loss divides, such as the number of tokens that are not padding."""

    def __init__(self) -> None:
        super().__init__()
        # By the id of a single number. Each entry keeps this tensor, so that its id stays unique.
        self._means: dict[int, tuple[torch.Tensor, SupportsFloat]] = {}
        self._clamped: dict[int, tuple[torch.Tensor, torch.Tensor]] = {}

    def of(self, value: object) -> SupportsFloat | None:
        """Returns the divisor of this mean, or None if it is not known to be a mean."""
        return self._means[id(value)][1] if id(value) in self._means else None

    def note(
        self, name: str, args: tuple[Any, ...], options: dict[str, Any], result: torch.Tensor
    ) -> None:
        if result.ndim or not args or not isinstance(args[0], torch.Tensor):
            return
        if name in ("clamp", "clamp_min", "clip"):  # a count of 0 must not count as 1
            self._clamped[id(result)] = result, args[0]
        elif (divisor := self._divisor(name, args, options)) is not None:
            self._means[id(result)] = result, divisor

    def _divisor(
        self, name: str, args: tuple[Any, ...], options: dict[str, Any]
    ) -> SupportsFloat | None:
        first = args[0]
        if first.ndim:
            is_mean = name == "mean" or options.get("reduction") in ("mean", "batchmean")
            if is_mean and name in _LOSSES_OF_CLASSES and not args[1].is_floating_point():
                targets = Targets(args[1], options.get("ignore_index", IGNORED))
                return targets.divisor(options.get("weight"))
            return len(first) if is_mean and name != "ctc_loss" else None
        known = [one for one in map(self.of, args) if one is not None]
        if known or name not in _DIVISIONS or len(args) != 2:
            return known[0] if known and name in _KEEP_MEANS else None
        _, divisor = self._clamped.get(id(args[1]), (None, args[1]))
        found: SupportsFloat = divisor.detach() if isinstance(divisor, torch.Tensor) else divisor
        return found


class LabelUses(_Watcher):
    """Sees whether labels are taken as positions among scores, as a cross-entropy takes them."""

    def __init__(self, *labels: torch.Tensor) -> None:
        super().__init__()
        self._labels = [*labels]
        #: The numbers of scores among which the labels have chosen.
        self.widths: set[int] = set()
        #: The ``ignore_index`` of a loss that has got the labels.
        self.ignored: int | None = None

    def note(
        self, name: str, args: tuple[Any, ...], options: dict[str, Any], result: torch.Tensor
    ) -> None:
        tensors = [*_tensors_in((*args, *options.values()))]
        if not any(one is labels for one in tensors for labels in self._labels):
            return
        if name in _KEEP_LABELS and any(tensors[0] is labels for labels in self._labels):
            self._labels.append(result)
        elif name in _TAKE_POSITIONS:
            scores = result if name in ("one_hot", "eq") else tensors[0]
            self.widths |= {*scores.shape[1:2], *scores.shape[1:][-1:]}
            self.ignored = options.get("ignore_index", self.ignored)


class Crossings(_Watcher):
    """Counts the operations that pair each example with all others by broadcasting."""

    def __init__(self, least: int) -> None:
        """least: the number of values of such an operation."""
        super().__init__()
        self._least = least
        self.count = 0

    def note(
        self, name: str, args: tuple[Any, ...], options: dict[str, Any], result: torch.Tensor
    ) -> None:
        tensors = [*_tensors_in(args)]
        if len(tensors) < 2:
            return
        if "reduction" in options:  # a loss, whose result does not show it
            first, second, *_ = tensors
            self.count += first.numel() == second.numel() and first.shape != second.shape
        else:
            self.count += max(one.numel() for one in tensors) < self._least <= result.numel()


def _tensors_in(values: tuple[Any, ...] | list[Any]) -> Iterator[torch.Tensor]:
    for value in values:
        if isinstance(value, torch.Tensor):
            yield value
        elif isinstance(value, tuple | list):
            yield from _tensors_in(value)
