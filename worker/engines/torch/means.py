"""The means of the loss and the metrics over several batches."""

from __future__ import annotations

from typing import Any

import torch

from fluffle.schemas import UserError


class Means:
    """Keeps the values of batches as tensors, because reading one would wait for the GPU."""

    def __init__(self) -> None:
        self._sizes: list[int] = []
        self._batches: dict[str, list[Any]] = {}

    def add(self, size: int, loss: torch.Tensor, metrics: dict[str, Any]) -> None:
        """Add the values of a batch with this number of examples."""
        self._sizes.append(size)
        for name, value in {"loss": loss, **metrics}.items():
            self._batches.setdefault(name, []).append(value)

    def values(self) -> dict[str, float]:
        """Returns the means by name. Raises: UserError if a metric is not one number."""
        return {name: self._mean(name) for name in self._batches}

    def _mean(self, name: str) -> float:
        try:
            pairs = zip(self._batches[name], self._sizes, strict=True)
            return sum(float(value) * size for value, size in pairs) / sum(self._sizes)
        except (TypeError, ValueError, RuntimeError):
            raise UserError(
                f"the metric {name} must return one number: its mean over the batch"
            ) from None
