"""Reads the outputs of a task with its own loss as predictions, for the named metrics."""

from __future__ import annotations

import math
from collections.abc import Iterator

import torch
from torch.nn import functional as F

from fluffle.schemas import UserError
from fluffle.worker.engines.torch.means import Mean
from fluffle.worker.engines.torch.tensors import view_of
from fluffle.worker.metrics.predictions import Predictions, of_classes, of_labels

#: By which share a loss may differ from the cross-entropy that it is.
_ROUNDING = 1e-3


def of_own_loss(
    outputs: torch.Tensor, y: torch.Tensor, loss: float, ignored: int, has_classes: bool
) -> Predictions:
    """Returns the predictions of a batch with this loss. Raises: UserError.

    The outputs for a sequence or a picture may have any layout, and a language model's are shifted.
    The layout whose cross-entropy is the loss is the one that the user's code has taken.
    has_classes: whether the targets are known to be classes of axis 1.
    """
    if outputs.numel() == y.numel():
        return of_labels(view_of(outputs), view_of(y), None)
    if outputs.ndim == 2 and y.numel() == len(y) == len(outputs):
        return of_classes(view_of(outputs), view_of(y), None, ignored=ignored)
    layouts = [*_layouts(outputs, y.long())]
    errors = [_error(scores, truth, loss, ignored) for scores, truth in layouts]
    if errors and min(errors) <= _ROUNDING:
        scores, truth = layouts[errors.index(min(errors))]
        return of_classes(view_of(scores), view_of(truth), True, ignored=ignored)
    if has_classes:
        return of_classes(view_of(outputs), view_of(y), None, 1, ignored)
    raise UserError(
        "the loss is no plain cross-entropy, so it does not show which output belongs to which "
        "target"
    )


def accuracy_of(batch: Predictions, loss: float) -> Mean:
    """Returns the share of right predictions in a batch with this loss. Raises: UserError."""
    predicted = batch.scores.argmax(1) if batch.are_classes else batch.scores > _yes(batch, loss)
    return Mean((predicted == batch.truth).sum() / max(predicted.size, 1), predicted.size)


def _yes(batch: Predictions, loss: float) -> float:
    """Returns the output above which a yes-or-no label is predicted. Raises: UserError."""
    scores, truth = (torch.tensor(one, dtype=torch.float32) for one in batch[:2])
    if not math.isfinite(loss) or ((scores < 0) | (scores > 1)).any():
        return 0.0
    losses = {0.5: F.binary_cross_entropy, 0.0: F.binary_cross_entropy_with_logits}
    for threshold, entropy in losses.items():
        total = float(entropy(scores, truth, reduction="sum"))
        if any(
            math.isclose(loss, one, rel_tol=_ROUNDING) for one in (total, total / truth.numel())
        ):
            return threshold
    raise UserError("the loss does not show whether the outputs are probabilities or logits")


def _layouts(outputs: torch.Tensor, y: torch.Tensor) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
    """Yields the outputs with the classes last, each time with the targets that they may have."""
    if outputs.ndim == 2 and y.numel() == len(outputs):
        yield outputs, y.flatten()
    for scores in (outputs, outputs.movedim(1, -1)) if outputs.ndim > 2 else ():
        if scores.shape[:-1] == y.shape:
            yield scores, y
            yield scores[:, :-1], y[:, 1:]


def _error(scores: torch.Tensor, truth: torch.Tensor, loss: float, ignored: int) -> float:
    """Returns by which share the loss differs from the mean or the sum of the cross-entropies."""
    counts = truth != ignored
    if (counts & ((truth < 0) | (truth >= scores.shape[-1]))).any():
        return math.inf
    rows = scores.flatten(0, -2)
    total = float(F.cross_entropy(rows, truth.flatten(), ignore_index=ignored, reduction="sum"))
    count = int(counts.sum())
    if not math.isfinite(loss):  # a batch without targets, or a model that has diverged
        return math.inf if count and math.isfinite(total) else 0.0
    return min(abs(one - loss) for one in (total, total / max(count, 1))) / max(abs(loss), 1e-3)
