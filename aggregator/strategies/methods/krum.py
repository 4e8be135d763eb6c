"""Krum and multi-Krum. Blanchard, El Mhamdi, Guerraoui, Stainer: Machine Learning with Adversaries:
Byzantine Tolerant Gradient Descent, NeurIPS 2017 (arXiv 1703.02757), section 4, for a buffer with n
updates. Up to f updates may be bad, where 2 f + 2 < n::

    s(i) = sum of |Delta_i - Delta_j|^2 over the n - f - 2 updates j closest to i
    Krum:        Delta = the Delta_i with the smallest s(i)
    multi-Krum:  Delta = the mean of the m Delta_i with the smallest s(i);  m = n - f by default
    x <- ServerOpt(x, Delta)

If two updates have the same s(i), the update of the earlier turn is chosen (the paper's "smallest
identifier"). Distances are over ``trainable`` tensors. Other values (batch-norm statistics) are the
mean of the chosen updates, and integers and booleans come from the update with the smallest s(i).
Because of ``least_updates``, no buffer closes with fewer than 2 f + 3 updates. If f is not set and
a buffer closes without clients that have failed, f is the largest number that its updates allow.
s(tau) scales the deltas of stale updates.

Failed clients never lower the default f below 1.
"""

from dataclasses import dataclass
from typing import Literal

import numpy as np
from pydantic import Field

from fluffle.aggregator.strategies.arithmetic.buffered_updates import (
    keep_update,
    mean_of_rows,
    positions_by_turn,
    rows_of,
)
from fluffle.aggregator.strategies.arithmetic.byzantine_bounds import RobustParameters
from fluffle.aggregator.strategies.arithmetic.distances import distance_bounds, distances_from
from fluffle.aggregator.strategies.arithmetic.staleness_weights import Staleness, constant
from fluffle.aggregator.strategies.arithmetic.state_operations import Optimized, server_step
from fluffle.aggregator.strategies.arithmetic.summation import Sum
from fluffle.aggregator.strategies.base import State
from fluffle.schemas import ClientUpdate, Experiment


@dataclass(frozen=True, slots=True)
class Krum(Optimized):
    """Averages the updates that are most similar to all other updates.

    selected: how many updates are averaged. If it is None, n - f updates are averaged, where f is
    the number of updates that may be bad.
    """

    byzantine: int
    selected: int | None = 1
    s: Staleness = constant
    #: Whether f becomes smaller for a buffer with fewer than 2 f + 3 updates.
    adapts: bool = False

    def bad_among(self, updates: int) -> int:
        """Returns f for a buffer with this number of updates."""
        return min(self.byzantine, _most_bad(updates)) if self.adapts else self.byzantine

    def accept(self, state: State, update: ClientUpdate, staleness: int) -> State:
        """Keep the update in the buffer, scaled by its staleness weight: s(tau) Delta."""
        return keep_update(state, update, self.s(staleness))

    def step(self, state: State) -> State:
        """Make the next version: x <- ServerOpt(x, mean of the chosen)"""
        numbers = positions_by_turn(state)
        most = len(numbers) - self.bad_among(len(numbers))
        m = min(self.selected or most, most)
        best = self.ranking(state, numbers)[: max(1, m)]
        chosen = [numbers[i] for i in sorted(best)]

        def mean_of_chosen(key: str, part: slice) -> Sum:
            return mean_of_rows(rows_of(state, chosen, key, part))

        return server_step(
            state,
            self.optimizer,
            mean_of_chosen,
            mean_of_chosen,
            exact=lambda key: np.array(state[f"buffer/{numbers[best[0]]}/{key}"]),
        )

    def ranking(self, state: State, numbers: list[int]) -> list[int]:
        """Returns the places in ``numbers``, the best score first. An update's distances are
        measured only if their bounds leave its rank open.
        """
        distances, upper = distance_bounds(state, numbers)
        may_beat = np.less_equal.outer(self.scores(distances), self.scores(upper))
        undecided = np.flatnonzero((may_beat & may_beat.T).sum(axis=1) > 1).tolist()
        distances[undecided] = distances_from(state, numbers, undecided)
        places: list[int] = np.argsort(self.scores(distances), kind="stable").tolist()
        return places

    def scores(self, distances: Sum) -> Sum:
        """Returns the score s(i) of each update, from the squared distances between all pairs.
        The lowest score is the best.
        """
        n = len(distances)
        closest = max(1, n - self.bad_among(n) - 2)
        others = distances + np.diag(np.full(n, np.inf))
        sums: Sum = np.sort(others, axis=1)[:, : min(closest, n - 1)].sum(axis=1)
        return sums


def _most_bad(updates: int) -> int:
    """Returns the largest f with 2 f + 3 <= updates."""
    return max(0, (updates - 3) // 2)


class _KrumParameters(RobustParameters):
    #: How many updates of a buffer may be bad (f). Default: as many as the quorum K allows,
    #: which is (K - 3) / 2, rounded down.
    byzantine_updates: int | None = Field(None, ge=0)

    def bad(self, quorum: int) -> int:
        """Returns f, the number of bad updates that a buffer may contain."""
        f = self.byzantine_updates
        return _most_bad(quorum) if f is None else f

    def least_for(self, f: int) -> int:
        """Returns 2 f + 3, the least number of updates with which a version withstands f bad
        updates.
        """
        return 2 * f + 3

    def least_without_failed(self, quorum: int) -> int:
        """The default of f leaves no update to spare. So this default may fall, but not to 0."""
        if self.byzantine_updates is not None:
            return self.least_updates(quorum)
        return min(self.least_updates(quorum), self.least_for(1))

    def _krum(self, experiment: Experiment, selected: int | None) -> Krum:
        adapts = self.byzantine_updates is None
        return Krum(self.optimizer, self.bad(experiment.quorum), selected, self.s, adapts)


class KrumParameters(_KrumParameters):
    """Use the update that is most similar to all other updates."""

    strategy: Literal["krum"] = "krum"

    def make(self, experiment: Experiment) -> Krum:
        """Make Krum with these parameters."""
        return self._krum(experiment, 1)


class MultiKrumParameters(_KrumParameters):
    """Average the updates that are most similar to all other updates."""

    strategy: Literal["multi-krum"] = "multi-krum"
    #: How many updates are averaged (m). Default and maximum: the buffer's size minus f.
    krum_selected: int | None = Field(None, ge=1)

    def make(self, experiment: Experiment) -> Krum:
        """Make multi-Krum with these parameters."""
        return self._krum(experiment, self.krum_selected)
