"""Makes the inputs of each lane's training: the order of examples, the seeds and the learning
rates. The weights are not made here.
"""

import math
from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fluffle.schemas.tables.training import TrainingTable
from fluffle.worker.engines.jax.step_layout import (
    Indices,
    Shape,
    StepLayout,
    epoch_orders,
    layout,
    shape_of,
)
from fluffle.worker.training.seeds import Purpose, RandomStreams


class RandomInputs:
    """Makes the random inputs of trainings: the order of the examples, and the seeds. The first
    axis of all these arrays counts the lanes.
    """

    def __init__(
        self, table: TrainingTable, seed_dtypes: Sequence[str], whole: int | None, padded: bool
    ) -> None:
        """seed_dtypes: the dtype of each of the model's generators.
        whole: the only batch size that the model accepts, or None if the model accepts any batch
        size.
        padded: whether a short batch may be filled up with masked examples.
        """
        self._table = table
        self._seed_dtypes = seed_dtypes
        self._whole = whole
        self._padded = padded

    def shape(self, examples: int, epochs: int | None, steps: int | None = None) -> Shape:
        """Returns the sizes for which a training with this number of examples is compiled."""
        size = min(self._table.batch_size, 2**30)
        if self._whole is not None:
            examples -= examples % self._whole
        if steps is None:
            return shape_of(examples, epochs or self._table.epochs, size, self._padded)
        batches = max(1, math.ceil(examples / size))
        shape = shape_of(examples, math.ceil(steps / batches), size, self._padded)
        return shape._replace(ends_early=True) if steps % batches else shape

    def orders(
        self,
        streams: Sequence[RandomStreams],
        mine: Sequence[Indices],
        shape: Shape,
        purpose: Purpose,
    ) -> tuple[StepLayout, list[Any]]:
        """Returns each client's examples in a new order for each epoch, and the generators'
        seeds.
        """
        drawn = np.stack([one.seeds(purpose, 1 + len(self._seed_dtypes)) for one in streams])
        high, low = drawn[:, 0].astype(np.uint32).astype(np.uint64).T
        seeds = (high << np.uint64(32)) | low
        if self._whole is not None:  # leave out random examples beyond whole batches
            chosen = epoch_orders(~seeds, np.array([len(one) for one in mine]), 1)[:, 0]
            mine = [
                one[order[: len(one) - len(one) % self._whole]]
                for one, order in zip(mine, chosen, strict=True)
            ]
        return layout(mine, shape, seeds), self._as_generators(drawn[:, 1:])

    def as_they_are(
        self, streams: Sequence[RandomStreams], mine: Sequence[Indices], shape: Shape
    ) -> tuple[StepLayout, list[Any]]:
        """Returns the inputs for a gradient over all of a client's examples. The examples are not
        shuffled, because their order does not affect this gradient.
        """
        whole = self._whole or 1
        drawn = np.stack([one.seeds("gradient", len(self._seed_dtypes)) for one in streams])
        laid_out = layout([one[: len(one) - len(one) % whole] for one in mine], shape)
        return laid_out, self._as_generators(drawn)

    def _as_generators(self, seeds: NDArray[np.int64]) -> list[Any]:
        return [seeds[:, i].astype(np.uint32).astype(d) for i, d in enumerate(self._seed_dtypes)]

    def rates(self, versions: Sequence[int], shape: Shape, mine: StepLayout) -> NDArray[np.float32]:
        """Returns the learning rate of each step, shape (lanes, epochs, steps of an epoch)."""
        table = self._table
        steps = shape.rows + (1 if shape.rest else 0)
        rates = np.full(len(versions), table.rate)
        if table.version_schedule is not None:
            rates *= [table.version_schedule.at(version) for version in versions]
        of_step = np.ones((len(mine.counts), shape.epochs, steps))
        if table.local_schedule is not None:
            # Rows without examples are not counted as steps.
            full = np.count_nonzero(mine.counts[:, :1], axis=-1)[..., None]
            before = np.arange(shape.epochs)[:, None] * (full + (1 if shape.rest else 0))
            numbers = before + np.minimum(np.arange(steps), full)
            factors = map(table.local_schedule.at, range(numbers.max() + 1))
            of_step = np.fromiter(factors, float)[numbers]
        return np.asarray(rates[:, None, None] * of_step, np.float32)
