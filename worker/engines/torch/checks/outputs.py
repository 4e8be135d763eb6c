"""Checks before a run whether the outputs and the targets fit the loss and the metrics."""

from contextlib import suppress
from typing import Any

import numpy as np
import torch
from torch import nn

from fluffle.schemas import UserError
from fluffle.worker.checks.labels import shift_advice
from fluffle.worker.checks.logger import log
from fluffle.worker.checks.missing_values import describe_example
from fluffle.worker.data.nested_arrays import is_structured
from fluffle.worker.engines.torch.contract.probe import ROUNDING, TaskProbe
from fluffle.worker.engines.torch.data.batches import TorchBatch
from fluffle.worker.engines.torch.step.forward_and_loss import Objective
from fluffle.worker.engines.torch.step.predictions import BATCH_FIRST, THRESHOLDS, align_outputs
from fluffle.worker.engines.torch.tensors import view_of
from fluffle.worker.tasks.per_client_metrics import Indices
from fluffle.worker.tasks.task import examples_of
from fluffle.worker.tasks.torch.data import LISTS_OF_CLIENTS
from fluffle.worker.tasks.torch.task import loading_of
from fluffle.worker.type_aliases import Nested

#: With the weights multiplied by these factors, logits leave the range of probabilities.
_FACTORS = (16.0, -16.0)
_OF_LABELS = (nn.BCEWithLogitsLoss, nn.BCELoss, nn.MultiLabelSoftMarginLoss)


def check_targets(probe: TaskProbe, outputs: Nested, batch: TorchBatch) -> None:
    """Check the targets before the loss gets them: on a GPU, a wrong class would end the
    process."""
    objective, y = probe.objective, batch.y
    if not (isinstance(outputs, torch.Tensor) and isinstance(y, torch.Tensor)):
        return
    if objective.is_loss(nn.SoftMarginLoss, nn.HingeEmbeddingLoss):
        _refuse(probe, y, lambda labels: abs(labels) != 1, "this loss takes the labels -1 and 1.")
    elif loading_of(objective.task).outputs in THRESHOLDS or objective.is_loss(*_OF_LABELS):
        rule = "labels for yes or no must be 0 to 1. Convert them, as in y == 2 or y / 255."
        more = " If your loss leaves this label out, state ignore_index=." * objective.has_own_loss
        _refuse(probe, y, lambda labels: (labels < 0) | (labels > 1), rule + more, 2)
    elif objective.takes_classes:
        # The model may have squeezed a batch of one example.
        shape = (1, *outputs.shape) if outputs.ndim == 1 == y.numel() else outputs.shape
        if len(shape) < 2 or shape[1] == 1:
            raise UserError(
                "the model has one output, but the cross-entropy needs one for each class. For two "
                "classes use loss=nn.BCEWithLogitsLoss(), and for numbers loss=nn.MSELoss()."
            )
        if y.shape != shape:
            rule = (
                "classes are whole numbers. If the targets have fractions, use loss=nn.MSELoss()."
            )
            _refuse(probe, y, lambda labels: labels % 1 != 0, rule)
        rule = f"the model has {shape[1]} outputs, so labels must be 0 to {shape[1] - 1}."
        numbering = " A reader numbers the classes from 0 if you list them in classes=[…]."
        more = advice(objective, batch, outputs) if len(shape) > 2 else numbering
        _refuse(probe, y, lambda labels: (labels < 0) | (labels >= shape[1]), rule + more, shape[1])


def advice(objective: Objective, batch: TorchBatch, outputs: Nested) -> str:
    """Returns what may help if the model or the loss refuses this batch."""
    if isinstance(batch.x, dict) and "input_ids" in batch.x:
        return " A model from transformers computes its own loss: return model(**batch) in step()."
    if objective.takes_classes and getattr(outputs, "ndim", 0) > 2:
        return (
            " PyTorch takes the classes from axis 1. If they are on the last axis, let the model "
            "return logits.movedim(-1, 1)."
        )
    if (
        batch.collated
        and isinstance(batch.collated.given, list | tuple)
        and len(batch.collated.given) > 2
    ):
        place = " If y is not the label, set label= to its position in both items and batches."
        place += " To call the model otherwise, write step=." if outputs is None else ""
        return place + LISTS_OF_CLIENTS * has_client_lists(batch)
    if isinstance(batch.x, dict) and outputs is None:
        return (
            " The model gets every key but the label. Name the label's key with label=, and remove "
            "the keys that are no inputs; with Hugging Face, by remove_columns(), or in the "
            "transform if it reads them. Or choose the inputs in step=."
        )
    if isinstance(batch.x, tuple | list) and outputs is None:
        return " The model gets each part of x as an argument. To call it otherwise, write step=."
    return ""


def has_client_lists(batch: TorchBatch) -> bool:
    """Returns whether each item has many parts that have parts, as a client's list of items has."""
    parts = batch.collated and batch.collated.given
    if not isinstance(parts, list | tuple) or len(parts) <= 2:
        return False
    return all(isinstance(one, list | tuple | dict) for one in parts)


def _refuse(probe: TaskProbe, y: torch.Tensor, is_wrong: Any, rule: str, classes: int = 0) -> None:
    """Raises: UserError if a label of the examples, or of their trial batch ``y``, is wrong."""
    objective, part = probe.objective, probe.batches.part
    labels = examples_of(objective.task, part).y
    # Large labels are not listed, and a collate may change the labels.
    if is_structured(labels) or not np.isin(view_of(y), np.asarray(labels)[probe.indices]).all():
        labels = view_of(y)
    labels = np.atleast_1d(labels)
    may_ignore = objective.takes_classes or objective.has_own_loss
    wrong = np.argwhere(is_wrong(labels) & ~(may_ignore & (labels == objective.resolved.ignored)))
    if len(wrong):
        rule += shift_advice(labels, classes)
        label = f"the label {labels[tuple(wrong[0])]}"
        raise UserError(
            f"{describe_example(objective.task, part, int(wrong[0][0]), label)}, but {rule}"
        )


def warn_about_outputs(probe: TaskProbe, outputs: Nested) -> None:
    """Warn if a batch's outputs are not what the loss takes, or what the task has stated."""
    objective = probe.objective
    if not isinstance(outputs, torch.Tensor):
        return

    def stay_shares(factor: float) -> bool:
        with suppress(Exception):  # the model may refuse such weights
            moved = probe.result(factor).outputs
            return bool(((moved >= 0) & (moved <= 1)).all())
        return False

    are_shares = bool(((outputs >= 0) & (outputs <= 1)).all() and outputs.any())
    slow = "the model returns probabilities, but the loss takes logits, so it will learn slowly."
    is_softmax = are_shares and outputs.ndim > 1 and ((outputs.sum(1) - 1).abs() < 1e-4).all()
    if is_softmax and objective.is_loss(nn.CrossEntropyLoss):
        log.warning("%s Remove the softmax at the end of the model.", slow)
    elif is_softmax and objective.has_own_loss and loading_of(objective.task).outputs == "classes":
        log.warning("the outputs are no logits. State outputs='class_probabilities'.")
    elif (
        objective.resolved.outputs_kind == "logit"
        and are_shares
        and all(map(stay_shares, _FACTORS))
    ):
        log.warning("%s Remove the sigmoid at the end of the model.", slow)
    elif objective.resolved.outputs_kind == "probability" and outputs.any() and not are_shares:
        log.warning("the outputs are no probabilities. State outputs='logit'.")
    elif objective.is_loss(nn.NLLLoss, nn.KLDivLoss) and (outputs > 0).any():
        log.warning("the loss takes logarithms of probabilities. End the model with LogSoftmax.")


def check_order(probe: TaskProbe) -> str | None:
    """Check that Fluffle's metrics compare each output with its own target. The user's own metrics
    may expect any order.

    Returns a warning if this concerns only an accuracy that the task has not asked for. Raises:
    UserError otherwise.
    """
    objective, task = probe.objective, probe.objective.task
    is_default = task.metrics is None and objective.resolved.outputs_kind
    is_named = objective.metrics.names or objective.metrics.has_regression
    is_mixed = False
    if objective.has_own_loss and (is_default or is_named):
        with suppress(Exception), torch.no_grad():  # the task may take only some batches
            is_mixed = _mixes_examples(probe)
    if not is_mixed:
        return None
    line = (
        "the outputs are not in the order of the batch's examples: after a trial has reordered the "
        f"examples, the metrics compare the same outputs with other targets. {BATCH_FIRST}"
    )
    if is_named or loading_of(task).outputs:
        raise UserError(line)
    return f"{line} Or remove the accuracy with metrics=[] in the task."


def _mixes_examples(probe: TaskProbe) -> bool:
    """Returns whether a batch in another order has the same outputs, but other pairs of an output
    and a target. Where the order changes the outputs themselves, nothing is known.
    """
    kind = probe.objective.resolved.outputs_kind

    def rows(indices: Indices, draw: int) -> torch.Tensor:
        """Returns a number for each prediction, and below it the target."""
        result = probe.steady_result(indices, training=False, draw=draw)
        outputs, y = result.outputs, result.batch.y
        if outputs.numel() != y.numel() or kind not in (None, *THRESHOLDS):
            # If time is first, the shift to the next token cuts off one of the examples.
            would_shift = kind == "next_tokens" and outputs.ndim > 2
            outputs, y = align_outputs("tokens" if would_shift else kind, outputs, y)
            scores = outputs.nan_to_num(neginf=0).movedim(1, -1).float()  # a mask may be -inf
            outputs = scores @ torch.arange(1, outputs.shape[1] + 1).to(scores).sin()
        return torch.stack([one.flatten().cpu().double() for one in (outputs, y)])

    chosen = probe.batches.sample(len(probe.indices))
    first, moved = rows(chosen, 0), rows(np.roll(chosen, 1), 1)
    spread = first.std(1, keepdim=True)

    def gap(one: torch.Tensor, other: torch.Tensor) -> float:
        return float(((one - other) / spread).abs().max())

    pairs = [(one / spread).sum(0).sort().values for one in (first, moved)]
    return bool(
        (pairs[0] - pairs[1]).abs().max() > 10 * ROUNDING
        and gap(first.sort().values, moved.sort().values) < ROUNDING / 10
        and gap(first, rows(chosen, 2)) < ROUNDING / 10  # random classes may agree by chance
        # A step that computes a whole graph may not read its batch at all.
        and not first[0].allclose(rows(np.full_like(chosen, chosen[0]), 0)[0])
    )


def warn_about_targets(probe: TaskProbe) -> None:
    """Warn if the metrics count targets whose outputs get no gradient from the user's loss."""
    objective = probe.objective
    is_default = objective.task.metrics is None and objective.resolved.outputs_kind
    if not (objective.has_own_loss and (is_default or objective.metrics.names)):
        return
    unused: set[float] = set()
    used: set[float] = set()
    with suppress(Exception), torch.enable_grad():  # a step may return outputs without a gradient
        for indices in probe.samples():
            result = probe.steady_result(indices, training=True)
            (gradient,) = torch.autograd.grad(result.loss, result.forward.outputs)
            gradient, y = align_outputs(objective.resolved.outputs_kind, gradient, result.batch.y)
            counts = gradient != 0 if gradient.shape == y.shape else gradient.any(1)
            unused |= {*y[~counts].tolist()} - {objective.resolved.ignored}
            # A hinge loss leaves out single examples, so outside sequences only whole labels count.
            used |= {*y[counts].tolist()} if y.numel() == len(y) else set()
    if labels := unused - used:
        log.warning(
            f"the loss leaves out targets with the label {min(labels):g}, but the metrics count "
            f"them. If this label marks only padding, state ignore_index={min(labels):g}. "
            "Otherwise give such targets the label -100."
        )
