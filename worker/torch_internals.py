"""Every private name of PyTorch that Fluffle uses. A new release of PyTorch may change them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from torch import Tensor, nn


def add_to_each(tensors: list[Any], others: list[Any], factor: float) -> None:
    """Add ``factor`` times the other tensor to each tensor, in place and in one call."""
    import torch

    torch._foreach_add_(tensors, others, alpha=factor)


def buffers_of(module: nn.Module) -> dict[str, Any] | None:
    """Returns the dict in which a layer has its buffers, also those that are None."""
    buffers = vars(module).get("_buffers")
    return buffers if isinstance(buffers, dict) else None


def has_hooks(parameter: Tensor) -> bool:
    """Returns whether ``register_hook`` has given this parameter a function."""
    return bool(getattr(parameter, "_backward_hooks", None))
