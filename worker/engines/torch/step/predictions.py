"""Reads outputs as predictions, for the accuracy and the named metrics."""

from typing import NamedTuple, SupportsFloat

import numpy as np
import torch

from fluffle.schemas import UserError
from fluffle.worker.engines.torch.tensors import view_of
from fluffle.worker.metrics.predictions import Predictions, class_predictions, label_predictions
from fluffle.worker.tasks.torch.task import Outputs
from fluffle.worker.type_aliases import Nested

#: The target that PyTorch's losses ignore by default.
IGNORED = -100
#: The output above which the model predicts yes.
THRESHOLDS: dict[Outputs | None, float] = {"logit": 0.0, "probability": 0.5}
BATCH_FIRST = (
    "Return the outputs batch first, with the examples in the batch's order. If they are [time, "
    "batch, …], return outputs.transpose(0, 1), before any flattening."
)
_FEW = 128


class Mean(NamedTuple):
    """The mean over one batch, and how much the batch counts, such as its number of targets."""

    value: SupportsFloat
    weight: SupportsFloat


def align_outputs(
    kind: Outputs | None, outputs: Nested, y: Nested
) -> tuple[torch.Tensor, torch.Tensor]:
    """Returns the outputs, with any classes on axis 1, and a target for each prediction."""
    if not (isinstance(y, torch.Tensor) and isinstance(outputs, torch.Tensor)):
        raise UserError("it needs one tensor of outputs and one of targets")
    if kind is None and outputs.numel() == y.numel():
        raise UserError("state outputs='logit' or outputs='probability'")
    if kind is None and not (outputs.ndim == 2 and len(outputs) == len(y) == y.numel()):
        raise UserError("state outputs='classes', outputs='tokens' or outputs='next_tokens'")
    if kind in THRESHOLDS:
        if outputs.numel() == y.numel():
            return outputs, y.reshape(outputs.shape)
    elif outputs.ndim > 1:
        axis = -1 if kind in ("tokens", "next_tokens") else 1
        truth = y.argmax(axis) if y.shape == outputs.shape else y  # probabilities of classes
        scores = outputs if axis == 1 else outputs.movedim(axis, 1)
        if kind == "next_tokens":
            scores = scores[..., :-1] if scores.ndim > 2 else scores  # flat ones have no time axis
            truth = truth[..., 1:]
        if truth.ndim > 1:
            truth = truth.flatten() if scores.ndim == 2 else truth
            truth = truth.squeeze(axis) if truth.ndim == scores.ndim else truth
        if scores.shape[1] > 1 and truth.shape == scores.shape[:1] + scores.shape[2:]:
            return scores, truth
    is_transposed = y.ndim > 1 and outputs.shape[:2] == y.shape[1::-1] != y.shape[:2]
    raise UserError(
        f"outputs={kind!r} does not fit outputs of shape {list(outputs.shape)} and targets of "
        f"{list(y.shape)}" + f". {BATCH_FIRST}" * is_transposed
    )


def are_few_classes(y: torch.Tensor) -> bool:
    """Returns whether Python counts these targets in less time than a call of PyTorch takes."""
    return bool(y.dtype is torch.int64 and y.ndim == 1 and y.is_cpu and y.numel() <= _FEW)


def accuracy_of(kind: Outputs | None, outputs: Nested, y: Nested, ignored: int) -> Mean:
    """Returns the share of right predictions in a batch."""
    scores, truth = align_outputs(kind, outputs, y)
    if kind in THRESHOLDS:
        predicted, wanted = scores > THRESHOLDS[kind], truth > 0.5
    else:
        predicted, wanted = scores.argmax(1), truth
    if are_few_classes(wanted):
        pairs = zip(predicted.tolist(), wanted.tolist(), strict=True)
        found = [one == other for one, other in pairs if other != ignored]
        return Mean(sum(found) / max(len(found), 1), len(found))
    right = predicted == wanted
    if truth.ndim == 1 and truth.is_cpu:  # NumPy counts so few several times as fast
        hits = view_of(right)[view_of(truth) != ignored]
        return Mean(np.count_nonzero(hits) / max(len(hits), 1), len(hits))
    counted = truth != ignored
    return Mean((right & counted).sum() / counted.sum(), counted.sum())


def predictions_of(kind: Outputs | None, outputs: Nested, y: Nested, ignored: int) -> Predictions:
    """Returns a batch as the named metrics take it."""
    if kind is None and getattr(outputs, "shape", 0) == getattr(y, "shape", 1):
        return label_predictions(view_of(outputs), view_of(y), None)  # enough for the AUC
    scores, truth = map(view_of, align_outputs(kind, outputs, y))
    if kind not in THRESHOLDS:
        return class_predictions(scores, truth, None, 1, ignored)
    if scores.ndim != 2 or scores.shape[1] == 1:
        scores, truth = scores[truth != ignored], truth[truth != ignored]
    return label_predictions(scores, truth, are_logits=kind == "logit")
