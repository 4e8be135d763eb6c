"""Refuses an own loss without ``batch_weight`` if it is a sum, or a mean over some targets.

A loss that couples the examples of a batch, such as a Dice or a ranking loss, has no right weight.
So it passes, and counts as a mean over the examples.
"""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace

import numpy as np
import torch

from fluffle.base.global_random import temporary_seed
from fluffle.schemas import UserError
from fluffle.worker.engines.torch.contract.probe import EXACT, TaskProbe
from fluffle.worker.tasks.per_client_metrics import Indices
from fluffle.worker.tasks.task import examples_of


def check_batch_weight(probe: TaskProbe) -> None:
    """Raises: UserError if the mean over the examples is the wrong reading of the task's loss."""
    if probe.objective.resolved.batch_weight is not None or not probe.objective.has_own_loss:
        return
    if _holds(_is_sum, probe):
        raise UserError(
            "the loss grows with the size of a batch, so it is no mean over the examples. "
            "State batch_weight='sum' in the task."
        )
    if _holds(_counts_targets, probe) or _holds(_is_weighted_mean, probe):
        raise UserError(
            "the loss is no mean over the examples, because some of them count more than others. "
            f"State in the task what it divides by, as in {probe.weight_example()}; with class "
            "weights, that is the sum of the targets' weights. If all examples should count "
            "equally, state batch_weight='examples'."
        )


def _holds(check: Callable[[TaskProbe], bool], probe: TaskProbe) -> bool:
    with suppress(Exception):  # the task may take only some batches
        return check(probe)
    return False


def _loss(probe: TaskProbe, indices: Indices, draw: int = 0) -> float:
    return float(probe.steady_result(indices, probe.training, draw).loss)


def _is_sum(probe: TaskProbe) -> bool:
    """Returns whether each copy of the same examples adds as much to the loss. The margins allow
    for random numbers. A contrastive loss also grows, but only with the logarithm.
    """
    if probe.takes_only_one:
        return False

    def total(copies: int) -> float:
        batches = (np.tile(one[: max(1, len(one) // 3)], copies) for one in probe.samples())
        return float(np.nansum([abs(_loss(probe, one, n)) for n, one in enumerate(batches)]))

    once, twice = total(1), total(2)
    return 1.5 * once < twice < 2.7 * once and total(3) - twice > 0.75 * (twice - once)


def _counts_targets(probe: TaskProbe) -> bool:
    """Returns whether two examples have different numbers of targets, and a trial cannot show that
    they count equally.
    """
    ignored = probe.objective.resolved.ignored
    chosen = np.concatenate(probe.samples())
    labels = examples_of(probe.objective.task, probe.batches.part).y
    if isinstance(labels, np.ndarray) and labels.ndim == 2:  # gaps may be rare
        gaps = ((labels == ignored) | (labels != labels)).sum(1)
        chosen = np.array([gaps.argmin(), gaps.argmax(), *chosen], np.int32)
    counts = []
    for one in chosen[:, None]:
        y = probe.batches.take(one, seeds_items=True).y
        gaps = int(((y == ignored) | y.isnan()).sum())
        counts.append(y.numel() - gaps if y.ndim <= 2 else -gaps)  # scans may differ in size
    if min(counts) == max(counts):
        return False
    _loss(probe, probe.indices)  # an error of the task comes first
    pair = chosen[[np.argmin(counts), np.argmax(counts)]]
    difference = None if probe.takes_only_one else probe.difference(samples=[pair])
    return difference is None or difference > 100 * EXACT


def _is_weighted_mean(probe: TaskProbe) -> bool:
    """Returns whether the loss of a batch is a mean of its halves' losses, with other shares than
    those of their examples, but with the same shares for another model.
    """
    if probe.takes_only_one:
        return False

    def other_model(training: bool) -> None:
        probe.reset(training)
        *others, last = probe.trainable()
        for parameter in others:
            parameter.mul_(0.5)
        with temporary_seed(0):
            last.add_(torch.randn(last.shape).to(last))

    def gaps(probe: TaskProbe) -> np.ndarray:
        """Returns for each batch its loss, the error of the mean over the examples, and the
        difference between the halves. The error is this difference times the error of the shares.
        """
        rows = []
        for indices in probe.samples(min_size=2):
            halves = np.array_split(indices, 2)
            whole, first, second = (_loss(probe, one) for one in (indices, *halves))
            mean = np.average([first, second], weights=[*map(len, halves)])
            rows.append((abs(whole), whole - mean, first - second))
        return np.transpose(rows)

    loss, error, difference = gaps(probe)
    noise = 10 * EXACT * loss
    # A mean lies between the halves.
    if not (abs(error) > noise).any() or (abs(error) > abs(difference) + noise).any():
        return False
    other_loss, other_error, other_difference = gaps(replace(probe, reset=other_model))
    unexplained = np.nansum(abs(error * other_difference - other_error * difference))
    rounding = EXACT * np.nansum(loss * abs(other_difference) + other_loss * abs(difference))
    has_changed = np.nansum(abs(error - other_error)) > 0.01 * np.nansum(abs(error))
    return bool(has_changed and unexplained <= rounding)
