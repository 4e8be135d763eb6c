"""Applies a trained PyTorch model to inputs that the task has not prepared yet."""

from collections.abc import Callable
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import nn

from fluffle.worker.data.nested_arrays import map_structure
from fluffle.worker.engines.torch.step.forward_and_loss import call_model
from fluffle.worker.tasks.task import Task

_BATCH_SIZE = 1024


class WithPreprocess(nn.Module):  # type: ignore[misc]
    """A model that takes inputs like the task's data."""

    applies_preprocess = True

    def __init__(self, model: nn.Module, preprocess: Callable[[Any], Any]) -> None:
        super().__init__()
        self.model, self._preprocess = model, preprocess

    def forward(self, x: Any) -> Any:
        """Returns the model's outputs."""
        return call_model(self.model, self._preprocess(x))


def outputs_of(model: nn.Module, task: Task, x: NDArray[np.float32]) -> Any:
    """Returns the model's outputs as arrays."""
    dtype = next((p.dtype for p in model.parameters() if p.is_floating_point()), torch.float32)
    batches = []
    with torch.no_grad():
        for inputs in torch.from_numpy(x).to(dtype).split(_BATCH_SIZE):
            outputs = call_model(model, task.preprocess(inputs))
            batches.append(getattr(outputs, "logits", outputs))
    return map_structure(_joined, *batches)


def _joined(*parts: torch.Tensor) -> NDArray[Any]:
    # A model that squeezes its outputs returns one number for a batch of one row.
    whole = torch.cat([torch.atleast_1d(part) for part in parts])
    return np.asarray(whole.float() if whole.dtype == torch.bfloat16 else whole)
