"""Gives an algorithm the task's outputs and its loss in two calls, as ``Context`` has them."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch

from fluffle.worker.engines.torch.step.forward_and_loss import Forward, Objective, StepResult
from fluffle.worker.type_aliases import Nested

_NOTHING = Forward(None, None)


@dataclass
class AlgorithmCalls:
    """An algorithm's calls for one batch. A task's step computes the loss with the outputs, so
    ``loss_of`` needs what ``predict`` has found.
    """

    objective: Objective
    #: The position of the batch in its epoch.
    position: int
    #: Returns the loss that the algorithm gets.
    weigh: Callable[[StepResult], torch.Tensor] = lambda result: result.loss
    #: None until the algorithm asks for the task's loss.
    result: StepResult | None = None
    _forward: Forward = _NOTHING

    def predict(self, batch: Any) -> Nested:
        """As ``Context.predict``. If the task's step returns no outputs, the result is None."""
        self._forward = self.objective.forward(batch, self.position)
        return self._forward.outputs

    def loss_of(self, batch: Any, outputs: Nested) -> torch.Tensor:
        """As ``Context.loss_of``."""
        forward = self._forward
        if outputs is not forward.outputs:  # the algorithm has made its own
            forward = forward._replace(given=outputs, outputs=outputs)
        self.result = self.objective.result_of(batch, forward)
        return self.weigh(self.result)
