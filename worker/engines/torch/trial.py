"""Measures what a PyTorch task does on one batch."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

import numpy as np
import torch

from fluffle.base.generators import seeded
from fluffle.schemas import Plan
from fluffle.schemas.provenance import Trial
from fluffle.worker.engines.torch.trainer import TorchTrainer
from fluffle.worker.engines.trial import BATCH, measured, trial_values


def trial_of(plan: Plan) -> Trial | None:
    """Returns None if the task does not do the same twice."""
    trainer = TorchTrainer(plan)
    tensors = [one for one in trainer.model.state_dict().values() if isinstance(one, torch.Tensor)]
    floats = [one for one in tensors if one.is_floating_point()]
    is_coarse = bool(trainer.task.mixed_precision) or any(one.element_size() < 4 for one in floats)
    with _given_back(tensors):
        return measured(
            partial(_loss, trainer, floats),
            made_with=f"torch {torch.__version__} on {floats[0].device.type}",
            weights=sum(one.numel() for one in floats),
            is_coarse=is_coarse,
        )


@contextmanager
def _given_back(tensors: list[torch.Tensor]) -> Iterator[None]:
    """All models of a task may share a part, such as a pretrained one, which must not change."""
    before = [one.to("cpu", copy=True) for one in tensors]
    try:
        yield
    finally:
        for tensor, values in zip(tensors, before, strict=True):
            tensor.copy_(values)


def _loss(trainer: TorchTrainer, weights: list[torch.Tensor]) -> float:
    for weight in weights:
        weight.copy_(torch.as_tensor(trial_values(tuple(weight.shape))))
    batches = trainer.batches("dataset")
    with seeded(trainer.plan.seed), torch.enable_grad():
        trainer.weights.set_mode(True)
        batch = batches.take(np.arange(BATCH, dtype=np.int32) % len(batches))
        batch = batch._replace(x=trainer.task.augment(batch.x))
        with trainer.objective.precision():
            outputs = trainer.objective.predict(batch)
            return float(trainer.objective.loss_of(batch, outputs).detach())
