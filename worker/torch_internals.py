"""Every private name of PyTorch that Fluffle uses. A new release of PyTorch may change them."""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import nullcontext
from inspect import isfunction
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from torch import Tensor, nn


def add_to_each(tensors: list[Any], others: list[Any], factor: float) -> None:
    """Add ``factor`` times the other tensor to each tensor, in place and in one call."""
    import torch

    torch._foreach_add_(tensors, others, alpha=factor)


def copy_to_each(tensors: list[Any], others: list[Any]) -> None:
    """Give each tensor the values of the other one, in one call."""
    import torch

    with torch.no_grad():
        torch._foreach_copy_(tensors, others)


def before_each_operation(call: Callable[[str, Any], None]) -> Any:
    """Returns a context in which ``call`` gets the name and arguments of each operation of ATen."""
    from torch.utils._python_dispatch import TorchDispatchMode

    class Mode(TorchDispatchMode):  # type: ignore[misc, no-untyped-call, unused-ignore]
        def __torch_dispatch__(self, func: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:
            call(func.overloadpacket.__name__, args)
            return func(*args, **(kwargs or {}))

    return Mode()  # type: ignore[no-untyped-call, unused-ignore]


def buffers_of(module: nn.Module) -> dict[str, Any] | None:
    """Returns the dict in which a layer has its buffers, also those that are None."""
    buffers = vars(module).get("_buffers")
    return buffers if isinstance(buffers, dict) else None


def trainer_counters(kind: type) -> list[str]:
    """Returns the properties with which a LightningModule asks its Trainer for the progress."""
    getters = {
        n: getattr(getattr(kind, n, None), "fget", None) for n in ("current_epoch", "global_step")
    }
    return [
        n for n, one in getters.items() if isfunction(one) and "_trainer" in one.__code__.co_names
    ]


def uncompiled() -> Any:
    """Returns a context without ``torch.compile``, whose few recompilations trials would use up."""
    import torch

    if "torch._dynamo" in sys.modules:  # to import it takes seconds
        return torch.compiler.set_stance("force_eager")
    return nullcontext()


def has_hooks(parameter: Tensor) -> bool:
    """Returns whether ``register_hook`` has given this parameter a function."""
    return bool(getattr(parameter, "_backward_hooks", None))


def writes_to(tensor: Tensor) -> int:
    """Returns how often the tensor was changed in place."""
    return int(tensor._version)
