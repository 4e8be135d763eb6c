"""Notices if a task's code changes a frozen parameter, which clients do not send."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import torch
from torch import nn

from fluffle.schemas import UserError

#: By their number of bytes.
_INTEGERS = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


def changed_frozen(key: str) -> UserError:
    """Returns the error for this parameter."""
    return UserError(
        f"the model changes its frozen parameter {key}, but clients do not send frozen parameters. "
        "Make it a buffer. Or leave requires_grad on, and use it under torch.no_grad(), as for an "
        "averaged teacher."
    )


@contextmanager
def keeping_frozen(model: nn.Module) -> Iterator[None]:
    """Raises: UserError if a frozen parameter changes inside this context."""
    frozen = {key: one for key, one in model.named_parameters() if not one.requires_grad}
    if not frozen:
        yield
        return

    def sums() -> torch.Tensor:  # a copy would double the memory of a large model
        return torch.stack([*map(_sum_of_bits, frozen.values())])

    before = sums()
    yield
    for key, has_changed in zip(frozen, (sums() != before).tolist(), strict=True):
        if has_changed:
            raise changed_frozen(key)


def _sum_of_bits(tensor: torch.Tensor) -> torch.Tensor:
    """The sum of the values would miss changes that cancel out, as those of a last layer do."""
    integers = _INTEGERS[tensor.element_size()]
    return tensor.detach().view(integers).sum(dtype=integers).long()
