"""Refuses a task whose metrics would count targets that its loss leaves out by a mask."""

from contextlib import suppress

import torch

from fluffle.base.global_random import temporary_seed
from fluffle.schemas import UserError
from fluffle.worker.engines.torch.contract.probe import TaskProbe
from fluffle.worker.tasks.per_client_metrics import Indices
from fluffle.worker.tasks.torch.task import Outputs

#: The axis of the classes.
_AXES: dict[Outputs | None, int] = {"classes": 1, "class_probabilities": 1, "tokens": -1}


def check_masks(probe: TaskProbe, kind: Outputs | None) -> None:
    """Raises: UserError if the loss depends on neither the output nor the label of a target."""
    objective = probe.objective
    counts_labels = objective.task.metrics is None or objective.metrics.names
    if not (objective.has_step and counts_labels and kind in _AXES):
        return
    is_masked = False
    with suppress(Exception):  # the trial batch shows an error of the task
        is_masked = any(_leaves_out(probe, one, _AXES[kind]) for one in probe.samples())
    if is_masked:
        ignored = objective.resolved.ignored
        raise UserError(
            "the step's loss leaves out some targets, as by a mask, but the metrics would count "
            f"them. Give these targets the label {ignored} in the training and the test examples, "
            f"as with y.masked_fill(~mask, {ignored}), or set metrics=[]."
        )


def _leaves_out(probe: TaskProbe, indices: Indices, axis: int) -> bool:
    with torch.enable_grad():
        result = probe.steady_result(indices, probe.training)
        (gradient,) = torch.autograd.grad(result.loss, result.forward.outputs)
    y = result.batch.y
    is_idle = ~gradient.any(axis).reshape(y.shape) & (y != probe.objective.resolved.ignored)
    if not is_idle.any():
        return False

    def loss(shift: int) -> torch.Tensor:
        probe.reset(probe.training)
        with temporary_seed(0):
            batch = probe.batches.take(indices, seeds_items=True)
            labels = torch.where(is_idle, (y + shift) % gradient.shape[axis], y)
            return probe.objective.result(batch._replace(y=labels), len(indices)).loss

    # A hinge or a class weight of 0 has no gradient either, but another label changes its loss.
    return all(loss(0).equal(loss(shift)) for shift in (1, -1))
