"""Notices if a task's code changes a frozen parameter, which clients do not send."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import torch
from torch import nn

from fluffle.schemas import UserError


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
        return torch.stack([one.sum().float() for one in frozen.values()]).nan_to_num()

    before = sums()
    yield
    for key, has_changed in zip(frozen, (sums() != before).tolist(), strict=True):
        if has_changed:
            raise changed_frozen(key)
