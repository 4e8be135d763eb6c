"""Median and trimmed mean, coordinate by coordinate. Yin, Chen, Ramchandran, Bartlett:
Byzantine-Robust Distributed Learning: Towards Optimal Statistical Rates, arXiv 1803.01498,
Definitions 1 and 2, for the n updates of the buffer::

    med    = in each coordinate, the median of the Delta_i (the mean of the middle two if n is even)
    trmean = in each coordinate, the mean without the b * n smallest and the b * n largest Delta_i
    x <- ServerOpt(x, med or trmean)

The product b * n is rounded down. The median works if fewer than half of the updates are bad. The
trimmed mean works if the share of bad updates is at most b. To withstand f bad updates, the median
needs at least 2 f + 1 updates. The trimmed mean needs at least f / b updates. With fewer updates,
no version is made. The numbers of examples are ignored, because a bad client may claim any number.
Values that are not trained (batch-norm statistics) are combined in the same way. For integers and
booleans, the lower of the middle values is used without changes. The deltas of stale updates are
multiplied by s(tau).
"""

import math
from dataclasses import dataclass
from typing import Annotated, Literal

import numpy as np
from pydantic import Field

from fluffle.aggregator.strategies.arithmetic.buffered_updates import (
    keep_update,
    mean_of_rows,
    positions_by_turn,
    rows_of,
)
from fluffle.aggregator.strategies.arithmetic.byzantine_bounds import RobustParameters
from fluffle.aggregator.strategies.arithmetic.order_statistics import Sorter, block_length
from fluffle.aggregator.strategies.arithmetic.staleness_weights import Staleness, constant
from fluffle.aggregator.strategies.arithmetic.state_operations import Optimized, server_step
from fluffle.aggregator.strategies.arithmetic.summation import Sum
from fluffle.aggregator.strategies.base import State
from fluffle.schemas import ClientUpdate, Experiment
from fluffle.schemas.table_base import NoEffect
from fluffle.schemas.tensors import Array


def middle_of(state: State, numbers: list[int], key: str) -> Array:
    """Returns the middle value of each coordinate. If there are two middle values, returns the
    lower one, so that the result is always a value that a client has sent.
    """
    rows = np.stack([state[f"buffer/{number}/{key}"] for number in numbers])
    middle: Array = np.sort(rows, axis=0)[(len(numbers) - 1) // 2]
    return np.asarray(middle)


def trim_count(trim: float, n: int) -> int:
    """Returns how many of n updates are left out at each end: b * n, rounded down."""
    return int(trim * n + 1e-9)  # 0.29 * 100 is 28.999…


@dataclass(frozen=True, slots=True)
class TrimmedMean(Optimized):
    """Averages the middle values of each coordinate. ``trim``: the share of values that is left
    out at each end.
    """

    trim: float
    s: Staleness = constant

    def accept(self, state: State, update: ClientUpdate, staleness: int) -> State:
        """Keep the update in the buffer, scaled by its staleness weight: s(tau) Delta."""
        return keep_update(state, update, self.s(staleness))

    def step(self, state: State) -> State:
        """Make the next version: x <- ServerOpt(x, trmean)"""
        numbers = positions_by_turn(state)
        middle = self.middle(len(numbers))
        sort = Sorter(len(numbers), middle)

        def mean_of_middle(key: str, part: slice) -> Sum:
            rows = sort(rows_of(state, numbers, key, part))
            return mean_of_rows([rows[rank] for rank in middle])

        return server_step(
            state,
            self.optimizer,
            mean_of_middle,
            mean_of_middle,
            block_length(len(numbers)),
            lambda key: middle_of(state, numbers, key),
        )

    def middle(self, n: int) -> range:
        """Returns the ranks of the values to use, out of n sorted values."""
        cut = trim_count(self.trim, n)
        return range(cut, n - cut)


@dataclass(frozen=True, slots=True)
class Median(TrimmedMean):
    """Uses the middle value of each coordinate, or the mean of the two middle values."""

    trim: float = 0.5

    def middle(self, n: int) -> range:
        """Returns the ranks of the values to use, out of n sorted values."""
        return range((n - 1) // 2, n // 2 + 1)


class MedianParameters(RobustParameters):
    """Take the median of the updates for each coordinate."""

    strategy: Literal["median"] = "median"

    def least_for(self, f: int) -> int:
        """Returns 2 f + 1, the least number of updates with which a version withstands f bad
        updates.
        """
        return 2 * f + 1

    def make(self, experiment: Experiment) -> Median:
        """Make the strategy ``median`` with these parameters."""
        return Median(self.optimizer, s=self.s)


class TrimmedMeanParameters(RobustParameters):
    """Take the mean for each coordinate, without the smallest and largest values."""

    strategy: Literal["trimmed-mean"] = "trimmed-mean"
    #: The share of updates left out at each end, in every coordinate (b).
    trim: Annotated[float, Field(ge=0, lt=0.5)] = 0.2

    def least_for(self, f: int) -> int:
        """Returns the least number of updates with which a version withstands f bad updates: the
        smallest n for which b * n is at least f.
        """
        if not (f and self.trim):
            return 1
        least = math.ceil(f / self.trim - 1e-9)
        return least + (trim_count(self.trim, least) < f)

    def check(self, experiment: Experiment) -> None:
        """Raises: NoEffect if bad updates are expected (``byzantine_updates``) but no values are
        left out (``trim`` = 0).
        """
        if self.byzantine_updates and not self.trim:
            raise NoEffect("aggregation.byzantine_updates", "with aggregation.trim = 0")

    def make(self, experiment: Experiment) -> TrimmedMean:
        """Make the strategy ``trimmed-mean`` with these parameters."""
        return TrimmedMean(self.optimizer, self.trim, self.s)
