"""Checks whether a task without ``outputs`` has classes, whose accuracy is the default metric."""

from contextlib import suppress

import torch
from torch import nn
from torch.nn import functional as F

from fluffle.base.global_random import temporary_seed
from fluffle.schemas import UserError
from fluffle.worker.engines.torch.contract.probe import ROUNDING, TaskProbe
from fluffle.worker.engines.torch.step.forward_and_loss import StepResult
from fluffle.worker.tasks.per_client_metrics import Indices
from fluffle.worker.tasks.torch.task import Outputs


def unstated_outputs(probe: TaskProbe) -> Outputs | None:
    """Returns the kind of the outputs if the loss proves it. With None, the task has no default
    accuracy, and a named metric that needs the kind asks for it.

    Raises: UserError if the outputs look like classes, but the loss does not treat them so.
    """
    objective = probe.objective
    named = objective.metrics.names
    if named and objective.is_loss(nn.MultiLabelSoftMarginLoss, nn.SoftMarginLoss):
        return "logit"
    results = []
    with suppress(Exception):  # the trial batch shows an error of the task
        results = _results(probe) if objective.has_own_loss else []
    if not results:
        return None
    with suppress(Exception):  # the outputs may have no gradient
        if all(_is_cross_entropy(probe, one) for one in results) or _raises_labels(probe):
            return "class_probabilities" if all(map(_are_shares, results)) else "classes"
    labels = torch.cat([one.batch.y.flatten() for one in results]).unique()
    labels = labels[labels != objective.resolved.ignored]
    without_output = (labels < 0) | (labels >= results[0].outputs.shape[1])
    is_asked = named or objective.task.metrics is None
    # A loss may ignore one label that has no output.
    if not is_asked or without_output.sum() > 1 or _ignores_names(probe, labels):
        return None
    raise UserError(
        "the outputs look like scores of classes, but Fluffle cannot confirm this for your loss. "
        "If they are, state outputs='classes' in the task, and ignore_index= if the loss leaves "
        "out a label. Otherwise, set metrics=[]."
    )


def _results(probe: TaskProbe) -> list[StepResult]:
    """Returns the results of some batches, unless their shapes or targets rule out classes."""
    objective = probe.objective
    results = []
    for indices in probe.samples():
        result = probe.steady_result(indices, probe.training)
        outputs, y = result.outputs, result.batch.y
        if objective.metrics.names and outputs.ndim == 2:
            y = y.flatten()
        elif objective.has_step and outputs.ndim > 2 and not objective.metrics.names:
            return []  # the classes may be on any axis, and the targets may be shifted
        has_class_axis = y.shape == outputs.shape[:1] + outputs.shape[2:] and outputs.shape[1] > 1
        if not has_class_axis or (y != y.long()).any():
            return []
        results.append(result._replace(batch=result.batch._replace(y=y)))
    return results


def _are_shares(result: StepResult) -> bool:
    return bool((result.outputs >= 0).all() and ((result.outputs.sum(1) - 1).abs() < 0.01).all())


def _is_cross_entropy(probe: TaskProbe, result: StepResult) -> bool:
    # On a GPU, a label without an output would end the process.
    outputs, y = result.outputs.float().cpu(), result.batch.y.long().cpu()
    with suppress(IndexError):
        entropy = F.cross_entropy(outputs, y, ignore_index=probe.objective.resolved.ignored)
        return bool(entropy.allclose(result.loss.float().cpu(), rtol=ROUNDING, equal_nan=True))
    return False


def _raises_labels(probe: TaskProbe) -> bool:
    """Returns whether, for most targets of each label, the loss wants this label's output to rise
    more than any other.
    """
    targets, raised = [], []
    for indices in probe.samples():
        with torch.enable_grad():
            result = probe.steady_result(indices, probe.training)
            (gradient,) = torch.autograd.grad(result.loss, result.forward.outputs)
        steepest, places = gradient.reshape(result.outputs.shape).min(1)
        targets.append(result.batch.y.flatten())
        raised.append((steepest.flatten() < 0) & (places.flatten() == targets[-1]))
    y, is_raised = torch.cat(targets), torch.cat(raised)
    labels = {*y.unique().tolist()} - {probe.objective.resolved.ignored}
    return all(is_raised[y == label].float().mean() > 0.5 for label in labels)


def _ignores_names(probe: TaskProbe, labels: torch.Tensor) -> bool:
    """Returns whether the loss stays if the labels trade places, as that of an autoencoder or of an
    embedding does.
    """

    def loss(indices: Indices, shift: int) -> torch.Tensor:
        probe.reset(probe.training)
        with temporary_seed(0):
            batch = probe.batches.take(indices)
            y = batch.y.clone()
            for old, new in zip(labels, labels.roll(shift), strict=True):
                y[batch.y == old] = new
            return probe.objective.result(batch._replace(y=y), len(indices)).loss

    with suppress(Exception):
        return all(loss(one, 0).allclose(loss(one, 1), equal_nan=True) for one in probe.samples())
    return False
