"""Measures what a task does on one batch, so that a run that continues notices a changed constant
or closure, which the text of the code does not show.
"""

from __future__ import annotations

import math

import numpy as np
import torch

from fluffle.base.generators import seeded
from fluffle.schemas import Plan
from fluffle.schemas.provenance import Trial
from fluffle.worker.engines.torch.trainer import TorchTrainer

_BATCH = 3
#: By which share the loss may differ on another processor: with float32, and with 16 bits.
_TOLERANCE = 1e-4
_COARSE_TOLERANCE = 5e-2


def trial_of(plan: Plan) -> Trial | None:
    """Returns None if the task does not do the same twice."""
    trainer = TorchTrainer(plan)
    tensors = list(trainer.model.state_dict().values())
    floats = [one for one in tensors if isinstance(one, torch.Tensor) and one.is_floating_point()]
    loss = _loss(trainer, floats)
    if not math.isfinite(loss) or loss != _loss(trainer, floats):
        return None
    is_coarse = trainer.task.mixed_precision or any(one.element_size() < 4 for one in floats)
    return Trial(
        made_with=f"torch {torch.__version__} on {floats[0].device.type}",
        weights=sum(one.numel() for one in floats),
        loss=loss,
        tolerance=_COARSE_TOLERANCE if is_coarse else _TOLERANCE,
    )


def _loss(trainer: TorchTrainer, weights: list[torch.Tensor]) -> float:
    _fill(weights)
    batches = trainer.batches("dataset")
    with seeded(trainer.plan.seed), torch.enable_grad():
        trainer.weights.set_mode(True)
        batch = batches.take(np.arange(_BATCH, dtype=np.int32) % len(batches))
        batch = batch._replace(x=trainer.task.augment(batch.x))
        with trainer.objective.precision():
            outputs = trainer.objective.predict(batch)
            return float(trainer.objective.loss_of(batch, outputs).detach())


def _fill(weights: list[torch.Tensor]) -> None:
    """A script may give its model other random weights at each start, so the trial has its own."""
    values = np.random.default_rng(0).uniform(-1, 1, 1009).astype(np.float32)
    for weight in weights:
        drawn = np.resize(values, tuple(weight.shape))
        # A vector may be a variance, which must be positive.
        scaled = drawn / math.sqrt(math.prod(drawn.shape[1:])) if drawn.ndim > 1 else 1 + drawn / 2
        weight.copy_(torch.as_tensor(scaled))
