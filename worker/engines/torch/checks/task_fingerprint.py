"""Measures what a PyTorch task does on one batch."""

from functools import partial

import torch
from torch.nn import Parameter

from fluffle.base.global_random import temporary_seed
from fluffle.schemas.metadata.provenance import TaskFingerprint
from fluffle.worker.engines.task_fingerprint import checksum_of, measure_trial, trial_values
from fluffle.worker.engines.torch.contract.probe import TaskProbe
from fluffle.worker.engines.torch.device.selection import on_one_core
from fluffle.worker.engines.torch.trainer import TorchTrainer


@on_one_core()
def trial_of(trainer: TorchTrainer) -> TaskFingerprint | None:
    """Returns None if the task does not do the same twice."""
    probe = trainer.prepared("dataset", training=True)
    probe.reset(True)
    state = trainer.model.state_dict(keep_vars=True)
    floats = [one for one in state.values() if one.is_floating_point()]
    # Frozen parameters may be too large for a copy, and a run must have the same ones anyway.
    varying = [
        one.detach() for one in floats if one.requires_grad or not isinstance(one, Parameter)
    ]
    is_coarse = bool(trainer.task.mixed_precision) or any(one.element_size() < 4 for one in floats)
    framework = f"torch {torch.__version__} on {floats[0].device.type}"
    try:
        return measure_trial(
            partial(_loss, probe, varying),
            made_with=f"{framework}, {len(probe.indices)} examples",
            weights=sum(one.numel() for one in floats),
            is_coarse=is_coarse,
            first=checksum_of(trainer.weights.first.values()),
        )
    finally:
        # All models of a task may share memory, such as a pretrained part, which must not change.
        trainer.weights.load(trainer.weights.first)


def _loss(probe: TaskProbe, weights: list[torch.Tensor]) -> float:
    for weight in weights:
        weight.copy_(torch.as_tensor(trial_values(tuple(weight.shape))))
    with temporary_seed(probe.seed), torch.enable_grad():
        return float(probe.objective.result(probe.batch(), len(probe.indices)).loss.detach())
