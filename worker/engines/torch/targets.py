"""The targets of a batch that are classes. PyTorch's losses leave out those of ``ignore_index``."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
import torch

from fluffle.worker.engines.torch.means import Mean
from fluffle.worker.engines.torch.tensors import view_of

#: The target that PyTorch's losses ignore by default.
IGNORED = -100


class Targets(NamedTuple):
    """The true classes of a batch, and the value that marks a place without a class."""

    y: torch.Tensor
    ignored: int

    @property
    def _is_for_numpy(self) -> bool:
        return self.y.ndim == 1 and bool(self.y.is_cpu)

    def number(self) -> torch.Tensor | _Number:
        """Returns how many targets count."""
        return _Number(self) if self._is_for_numpy else self.counted().sum()

    def counted(self) -> torch.Tensor:
        """Returns whether each target counts."""
        return self.y != self.ignored

    def divisor(self, of_classes: torch.Tensor | None) -> torch.Tensor | _Number:
        """Returns the sum by which a loss with these weights of the classes divides."""
        if of_classes is None:
            return self.number()
        counted = self.counted()
        return (of_classes[self.y * counted] * counted).sum()

    def accuracy(self, predicted: torch.Tensor) -> Mean:
        """Returns the share of the counted targets that were predicted."""
        right = predicted == self.y
        if self._is_for_numpy:
            return Mean(_Hits(self, right), _Number(self))
        counted = self.counted()
        number = counted.sum()
        return Mean((right & counted).sum() / number, number)


# With one target for each example, the tensors are small enough to keep until the values are read.
# Then NumPy counts several times as fast as PyTorch. On a card, each read would be a copy.


class _Number(NamedTuple):
    targets: Targets

    def __float__(self) -> float:
        return float(np.count_nonzero(view_of(self.targets.y) != self.targets.ignored))


class _Hits(NamedTuple):
    targets: Targets
    right: torch.Tensor

    def __float__(self) -> float:
        counted = view_of(self.targets.y) != self.targets.ignored
        return float(np.count_nonzero(view_of(self.right) & counted) / np.count_nonzero(counted))
