"""Measures what a PyTorch task does on one batch."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

import torch

from fluffle.base.generators import seeded
from fluffle.schemas import Plan
from fluffle.schemas.provenance import Trial
from fluffle.worker.engines.torch.batches import Batches
from fluffle.worker.engines.torch.findings import trial_indices
from fluffle.worker.engines.torch.trainer import TorchTrainer
from fluffle.worker.engines.trial import measured, trial_values
from fluffle.worker.tasks.by_client import Indices


def trial_of(plan: Plan) -> Trial | None:
    """Returns None if the task does not do the same twice."""
    trainer = TorchTrainer(plan)
    batches = trainer.prepared("dataset", training=True)
    indices = trial_indices(trainer, "dataset", training=True)
    tensors = [one for one in trainer.model.state_dict().values() if isinstance(one, torch.Tensor)]
    floats = [one for one in tensors if one.is_floating_point()]
    is_coarse = bool(trainer.task.mixed_precision) or any(one.element_size() < 4 for one in floats)
    framework = f"torch {torch.__version__} on {floats[0].device.type}"
    with _given_back(tensors):
        return measured(
            partial(_loss, trainer, floats, batches, indices),
            made_with=f"{framework}, {len(indices)} examples",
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


def _loss(
    trainer: TorchTrainer, weights: list[torch.Tensor], batches: Batches, indices: Indices
) -> float:
    for weight in weights:
        weight.copy_(torch.as_tensor(trial_values(tuple(weight.shape))))
    with seeded(trainer.plan.seed), torch.enable_grad():
        trainer.weights.set_mode(True)
        batch = batches.take(indices)
        batch = batch._replace(x=trainer.task.augment(batch.x))
        with trainer.allowing(len(indices)):
            return float(trainer.loss_of(batch).detach())
