"""Checks that a task suits DP-SGD, on any engine."""

from collections.abc import Callable
from itertools import pairwise

import numpy as np

from fluffle.schemas import UserError
from fluffle.worker.tasks.per_client_metrics import Indices
from fluffle.worker.tasks.task import Task

#: The share by which equal losses may differ, also in bfloat16.
_ROUNDING = 0.02


def unsupported(what: str, remedy: str) -> UserError:
    """Returns the error for a part of a task with which DP-SGD cannot train."""
    return UserError(f"[dp_sgd] does not work with {what}. {remedy}.")


def changed_weight(name: str) -> UserError:
    """Returns the error for a weight that would learn without noise."""
    return unsupported(f"a layer that changes {name} without a gradient", "Replace this layer")


def one_class(binary_loss: str) -> UserError:
    """Returns the error for a softmax of one number, whose gradient is zero with any weights."""
    return UserError(
        "[dp_sgd] would train on noise alone: the model has one output, but the cross-entropy "
        f"needs one for each class. For two classes, set loss = {binary_loss}."
    )


def check_one_client_each(task: Task, numbers: Indices) -> None:
    """Each client spends the whole epsilon, so simulated clients must not share a patient."""
    own = [np.unique(numbers[task.client_indices(str(one))]) for one in range(task.clients)]
    if own and np.bincount(np.concatenate(own)).max(initial=0) > 1:
        raise unsupported(
            "a patient whose examples are at several clients",
            "Give all examples of a patient to one client, or let partition.kind = 'iid' do so",
        )


def check_separable(loss_of: Callable[[Indices], float], rows: Indices) -> None:
    """Raises: UserError if the loss of a batch is no sum or weighted mean of its rows' losses.

    The guarantee does not rest on this trial, because each row goes through the model alone. But
    a loss that compares rows would then learn nothing.
    """
    for a, b in pairwise(rows):
        batches = [a], [a], [a, a], [a, a, a], [a, b], [b, b]
        once, again, twice, thrice, mixed, other = (loss_of(np.array(one)) for one in batches)
        slack = _ROUNDING * (abs(twice) + abs(other)) + 1e-6
        if abs(once - again) > 1e-6 * abs(once):  # the loss is random
            return
        is_outside = abs(2 * mixed - twice - other) > abs(twice - other) + slack
        if is_outside or abs(once - 2 * twice + thrice) > slack:
            raise unsupported(
                "a model or loss in which the examples of a batch affect each other",
                "If batches are padded, let the model ignore the padding, with a mask or each "
                "example's length. Otherwise, use a loss that is a mean over single examples",
            )


def check_single_rows_count(loss_of: Callable[[Indices], float], rows: Indices) -> None:
    """Raises: UserError if a loss only compares rows, as Cox's does. Then all rows have the same
    loss when they are alone, and a step has nothing but noise.
    """
    alone = np.array([loss_of(row) for row in rows[:, None]])
    works = np.isfinite(alone)
    if np.allclose(alone[works], alone[works][:1], atol=1e-5):
        check_separable(loss_of, rows[works])


def check_equal_weights(loss_of: Callable[[Indices], float], rows: Indices) -> None:
    """Raises: UserError if the loss divides by weights, which cancel in a batch of one row.

    A plain mean or sum is linear in the share of a row's copies. The tried batches have the same
    size and padding, so that the model rounds them alike.
    """
    for a, b in pairwise(rows):
        batches = [a, a, a, b], [a, a, b, b], [a, a, b, b], [a, b, b, b]
        most, half, again, few = losses = np.array([loss_of(np.array(one)) for one in batches])
        if not np.isfinite(losses).all():
            continue
        if abs(half - again) > 1e-6 * abs(half):  # the loss is random
            return
        has_16_bits = not (np.frexp(losses)[0] * 2**11 % 1).any()
        slack = (_ROUNDING if has_16_bits else 1e-5) * abs(half) + _ROUNDING * abs(most - few)
        if abs(most - 2 * half + few) > slack + 1e-6:
            raise unsupported(
                "a model or loss for which a batch gives no plain mean or sum of its examples",
                "Let no layer's dim or axis be that of the batch. Do not divide by the batch's "
                "weights: return the loss of each example, as in cross_entropy(…, "
                "reduction='none'), and state no batch_weight",
            )
