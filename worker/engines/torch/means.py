"""The means of the loss and the metrics over several batches."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple, SupportsFloat

import torch

from fluffle.schemas import UserError
from fluffle.worker.engines.torch.copies import on_host


class Mean(NamedTuple):
    """The mean over one batch, and how much the batch counts, such as its number of targets."""

    value: SupportsFloat
    weight: SupportsFloat


class Means:
    """Keeps the values of batches as tensors, because reading one would wait for the GPU."""

    def __init__(self) -> None:
        self._batches: dict[str, list[Mean]] = {}

    def add(self, means: Mapping[str, Mean]) -> None:
        """Add the values of a batch."""
        for name, mean in means.items():
            self._batches.setdefault(name, []).append(mean)

    def values(self) -> dict[str, float]:
        """Returns the means by name, unless no batch counts. Raises: UserError if a metric is not
        one number.
        """
        found = {}
        for name, on_device in self._batches.items():
            batches = _on_host(on_device)
            # The mean of a batch without targets is NaN.
            counted = [(one.value, weight) for one in batches if (weight := float(one.weight))]
            if counted:
                total = sum(_number(name, value) * weight for value, weight in counted)
                found[name] = total / sum(weight for _, weight in counted)
        return found


def _on_host(batches: list[Mean]) -> list[Mean]:
    numbers = [number for batch in batches for number in batch]
    places = [i for i, one in enumerate(numbers) if isinstance(one, torch.Tensor)]
    for i, tensor in on_host([numbers[place] for place in places]):
        numbers[places[i]] = tensor
    return [*map(Mean, numbers[::2], numbers[1::2])]


def _number(name: str, value: SupportsFloat) -> float:
    try:
        return float(value)
    except (TypeError, ValueError, RuntimeError):
        raise UserError(
            f"the metric {name} must return one number: its mean over the batch. If it is no such "
            "mean, wrap it in an object with update() and compute()."
        ) from None
