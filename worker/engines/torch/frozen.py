"""Notices if a task's code changes a frozen parameter, which clients do not send."""

from __future__ import annotations

import torch
from torch import nn

from fluffle.schemas import UserError

#: By their number of bytes.
_INTEGERS = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


class Frozen:
    """Keeps checksums, because a copy would double the memory of a large model."""

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        self._keys = [key for key, one in model.named_parameters() if not one.requires_grad]
        self._first = checksums(model, self._keys)

    def check(self) -> None:
        """Raises: UserError if a frozen parameter is no longer that of a new model."""
        for key, checksum in checksums(self._model, self._keys).items():
            if checksum != self._first[key]:
                raise UserError(
                    f"the model changes its frozen parameter {key}, but clients do not send frozen "
                    "parameters. Make it a buffer. Or leave requires_grad on, and use it under "
                    "torch.no_grad(), as for an averaged teacher."
                )


def checksums(model: nn.Module, keys: list[str]) -> dict[str, int]:
    """Adds the bits of each parameter. Changes of the values may cancel out, as in a last layer."""
    if not keys:
        return {}
    parameters = dict(model.named_parameters())
    bits = (
        parameters[key].detach().view(_INTEGERS[parameters[key].element_size()]) for key in keys
    )
    sums = torch.stack([one.sum(dtype=one.dtype).long() for one in bits])
    return dict(zip(keys, sums.tolist(), strict=True))
