"""Computes the layout of a local training, which says which examples each step of the compiled
program uses.

A program is compiled for one ``Shape``. Clients with the same shape can train as lanes of one
program. The batches of an epoch are rows of ``batch_size`` indices. A program has room for many
rows, and runs only those with examples, so clients of very different sizes share it.

``padded`` means that the loss of an example does not depend on the other examples. Then a short row
is filled up, and the additional examples are masked. If examples affect each other, as in batch
normalisation, the short last batch of an epoch is a separate step with its true size, and this size
is a part of the shape.
"""

import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

Indices = NDArray[np.int32]

#: The rows of the smallest program, and the factor to the next. An empty row costs almost nothing.
_FEWEST_ROWS = 64
_MORE_ROWS = 8
#: A smaller batch takes about the same time, so it is not worth a program of its own.
_SMALL_BATCH = 32


class Shape(NamedTuple):
    """The sizes for which a program is compiled."""

    epochs: int
    #: The most batches of ``batch_size`` in an epoch.
    rows: int
    batch_size: int
    #: The number of examples in an epoch's last batch, if this batch is a separate step.
    rest: int
    #: Whether rows may have fewer examples than ``batch_size``.
    masked: bool
    #: Whether the training ends within its last epoch. This epoch then has no separate last step.
    ends_early: bool = False


class StepLayout(NamedTuple):
    """For each of several trainings: which examples each step uses. The first axis of each array
    counts the trainings.
    """

    #: Shape (trainings, epochs, rows, batch_size). The indices of the examples in each row. A short
    #: row is filled up with the first example of the same training. An example of another client
    #: could contain NaN, which has an effect even with weight 0.
    indices: Indices
    #: The number of examples in each row that count, shape (trainings, epochs, rows).
    counts: NDArray[np.int32]
    #: The indices of the examples in each epoch's separate last step, shape (trainings, epochs,
    #: rest).
    rest: Indices


def shape_of(examples: int, epochs: int, batch_size: int, padded: bool) -> Shape:
    """Returns the sizes for which the program of a client's training is compiled.

    padded: whether a short batch may be filled up with masked examples.
    """
    if padded and (size := round_up(max(examples, _SMALL_BATCH))) < batch_size:
        return Shape(epochs, 1, size, 0, masked=True)  # batch_size may be far larger than a client
    steps = math.ceil(examples / batch_size) if padded else examples // batch_size
    rows = _FEWEST_ROWS if steps else 0
    while rows < steps:
        rows *= _MORE_ROWS
    rest = 0 if padded else examples % batch_size
    return Shape(epochs, rows, batch_size if rows else 1, rest, masked=padded)


def round_up(count: int) -> int:
    """Returns the smallest of 1, 2, 3, 4, 6, 8, 12, 16, … that is enough. So many sizes need only a
    few programs, which waste at most a third.
    """
    power = 1 << (count - 1).bit_length()
    return power * 3 // 4 if power >= 4 and count <= power * 3 // 4 else power


def layout(
    examples: Sequence[Indices], shape: Shape, seeds: NDArray[np.uint64] | None = None
) -> StepLayout:
    """Returns which examples each step of these trainings uses. All trainings have the same
    shape.

    examples: the indices of each client's examples. seeds: one seed for each training. It
    determines the order of the examples in each epoch. Without seeds, the examples keep their
    order.
    """
    sizes = np.array([len(mine) for mine in examples])
    most = int(sizes.max())
    trainings = len(examples)
    mine = np.zeros((trainings, 1, most), np.int32)
    for row, indices in zip(mine[:, 0], examples, strict=True):
        row[:] = indices[:1]
        row[: len(indices)] = indices
    rows = np.empty((trainings, shape.epochs, shape.rows * shape.batch_size), np.int32)
    rows[:] = mine[..., :1]
    if seeds is None:
        mine = np.broadcast_to(mine, (trainings, shape.epochs, most))
    else:
        mine = np.take_along_axis(mine, epoch_orders(seeds, sizes, shape.epochs), -1)
    in_rows = sizes[:, None, None] - shape.rest
    width = most - shape.rest
    np.copyto(rows[..., :width], mine[..., :width], where=np.arange(width) < in_rows)
    starts = np.arange(shape.rows) * shape.batch_size
    counts = np.clip(sizes[:, None] - shape.rest - starts, 0, shape.batch_size).astype(np.int32)
    return StepLayout(
        rows.reshape(trainings, shape.epochs, shape.rows, shape.batch_size),
        np.broadcast_to(counts[:, None], (trainings, shape.epochs, shape.rows)),
        np.take_along_axis(mine, in_rows + np.arange(shape.rest), -1),
    )


def truncate_layout(whole: StepLayout, rows: Sequence[int]) -> StepLayout:
    """Returns the layout of trainings that use only so many rows of their last epoch."""
    counts = whole.counts.copy()
    for of_training, used in zip(counts, rows, strict=True):
        of_training[-1, used:] = 0
    return whole._replace(counts=counts)


def epoch_orders(
    seeds: NDArray[np.uint64], sizes: NDArray[np.int64], epochs: int
) -> NDArray[np.int64]:
    """Returns the indices 0 … size - 1 of each training's examples, in a random order for each
    epoch. The result has the shape (trainings, epochs, largest size).

    All examples are sorted at once, by random numbers of the generator SplitMix64 (Steele, Lea and
    Flood, OOPSLA 2014). In shorter trainings, the unused places come last.
    """
    epoch = np.arange(epochs, dtype=np.uint64)[:, None] << np.uint64(32)
    numbers = epoch + np.arange(1, sizes.max() + 1, dtype=np.uint64)
    keys: NDArray[Any] = seeds[:, None, None] + numbers * np.uint64(0x9E3779B97F4A7C15)
    keys = (keys ^ (keys >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
    keys = (keys ^ (keys >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
    keys ^= keys >> np.uint64(31)
    over = np.arange(keys.shape[-1]) >= sizes[:, None]
    keys[np.broadcast_to(over[:, None], keys.shape)] = np.iinfo(np.uint64).max
    found: NDArray[np.int64] = keys.argsort(-1, kind="stable")
    return found
