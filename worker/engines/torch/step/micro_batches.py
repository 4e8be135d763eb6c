"""Computes the gradient of a batch in micro batches. Only one has its activations in memory.

With n_i of the n examples in micro batch i, a mean over the examples is the sum of n_i / n times
the means. If the task's loss divides by d_i instead, such as a number of tokens, its gradient gets
the further factor (d_i / n_i) / (d / n). An algorithm's own terms do not get this factor.
"""

from collections.abc import Callable, Iterator, Sequence

import torch

from fluffle.worker.engines.torch.data.batches import TorchBatch
from fluffle.worker.engines.torch.step.forward_and_loss import Objective, StepResult

#: Micro batches, each after its number of examples.
Parts = Sequence[tuple[int, TorchBatch]]


class MicroBatches:
    """Weighs the micro batches of one batch. A batch in one piece keeps its loss."""

    def __init__(self, objective: Objective, parts: Parts, divisor: float) -> None:
        """divisor: d, or 0 if ``correction`` will be applied instead."""
        self._objective = objective
        self._parts = parts
        self._size = self._examples = self._left = sum(size for size, _ in parts)
        #: d / n. If d is not known in advance, the value of the first micro batch with targets.
        self._usual = divisor / self._examples
        self._sum = 0.0

    def __iter__(self) -> Iterator[tuple[int, TorchBatch]]:
        for size, batch in self._parts:
            self._size = size
            self._left -= size
            yield size, batch

    @property
    def share(self) -> float:
        """n_i / n of the present micro batch."""
        return self._size / self._examples

    def weighted_loss(self, result: StepResult) -> torch.Tensor:
        """Returns the task's loss of the present micro batch, with the factor in its gradient."""
        loss = result.loss
        if self.share == 1:
            return loss
        if self._objective.adds_up:
            factor = 1 / self.share
        elif divisor := float(self._objective.mean_loss(result, self._size).weight):
            self._usual = self._usual or divisor / self._size
            factor = divisor / self._size / self._usual
        elif self._usual or self._left:
            return loss.detach()  # it may be 0 / 0
        else:
            factor = 1 / self.share  # the whole batch has no targets
        if loss.requires_grad:
            loss.register_hook(lambda gradient: gradient * factor)
        self._sum += factor * self.share
        return loss

    def backward(self, loss: torch.Tensor, of_loss: Callable[[torch.Tensor], None]) -> None:
        """Add the gradient of the present micro batch. of_loss: computes a loss's gradient."""
        if self.share == 1:
            of_loss(loss)
        elif loss.requires_grad:
            of_loss(loss * self.share)

    @property
    def correction(self) -> float:
        """The factor for the sum of the gradients, if d was not known in advance."""
        return 1.0 if self._objective.adds_up or not self._sum else 1 / self._sum
