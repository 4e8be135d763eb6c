"""Paced, Fluffle's own strategy: FedBuff with steps that follow the staleness.

A delta leads from the client's base version towards the client's optimum. While one client trains,
the aggregator makes tau versions, whose deltas lead to about the same point. Whole steps would go
tau times too far. So these tau steps together are only ``gain`` times as long as a mean delta::

    u = sum_i w_i a_i Delta_i / max(sum_i w_i, W (T + 1/2 + 1/K) / gain)

    w_i = n_i min(1, r_i, FAR (1 + T) / (1 + tau_i)),   r_i = (1 + tau_i + I) / (1 + T + I)
    a_i = 1 - <x - x_base, Delta_i> / <Delta_i, Delta_i>, but between 0 and 1

a_i is the part of a delta that is still ahead: the model has gone the rest since the client's base
version. Without it, the long delta of a slow client would carry the model beyond the optimum.

T, W and K are running means of the staleness, of a buffer's sum of weights, and of its number of
updates. A client waits about I versions for its next turn. A client with r < 1 answers more often
than others, and w_i takes back this advantage. A step is never longer than the buffer's mean delta,
which is FedAvg's step. While no update is stale, it is exactly this step.

Until the staleness is measured, T is the staleness with all clients training at the same time.

The model moves by u and by a momentum of such steps, whose lap has T + 1 versions.
``adaptive_momentum`` has its formula, and the straightness s of the path. The gain is 0.7 (1 + s).

Formula 1, of the releases up to 0.7.0, has no momentum. Its gain changes after every T + 1/2
versions: it rises if the model has kept its direction, and falls if the model has turned.

Values that are not trained (batch-norm statistics) are averaged with the weights w_i.
"""

from collections.abc import Sequence
from dataclasses import astuple, dataclass, replace
from statistics import fmean
from typing import ClassVar, Literal

import numpy as np

from fluffle.aggregator.strategies.arithmetic.adaptive_momentum import (
    AdaptiveMomentum,
    straightness_of,
    with_momentum,
)
from fluffle.aggregator.strategies.arithmetic.server_optimizers import Sgd
from fluffle.aggregator.strategies.arithmetic.staleness_weights import constant
from fluffle.aggregator.strategies.arithmetic.state_operations import (
    Plain,
    add_all_to_buffer,
    buffered,
    mean_step,
    note_stalenesses,
    stalenesses_of,
    with_model,
)
from fluffle.aggregator.strategies.arithmetic.trajectory import Trajectory, part_ahead, sample
from fluffle.aggregator.strategies.base import Parameters, State, Strategy, Summing, model_of
from fluffle.aggregator.strategies.methods.fedbuff import FedBuff
from fluffle.schemas import ClientUpdate, Experiment, Tensors
from fluffle.schemas.tensors import without_received

#: The gain for s = 0. Its double must stay below pi / 2. Otherwise, a model whose clients reach
#: their optimum in one training would swing more and more if a_i were not known.
BASE_GAIN = 0.7
#: The constant k of the momentum.
PUSH = 0.25
#: The limits of the gain in formula 1. The last one is for updates whose a_i is not known.
MIN_GAIN = 0.5
MAX_GAIN = 2.0
MAX_GAIN_UNSEEN = 1.4
#: Updates that are more than this many times as stale as usual count less.
FAR = 4.0

_PACE = "server/pace"


@dataclass(frozen=True, slots=True)
class Pace:
    """What the strategy has measured so far."""

    gain: float
    #: K, W and T.
    updates: float
    weight: float = 0.0
    staleness: float = 0.0
    #: The number of updates on which T is based.
    timed_updates: float = 0.0
    version: float = 0.0
    #: Only for formula 1: the number of versions since the gain has changed.
    lap_versions: float = 0.0


@dataclass(frozen=True, slots=True)
class Paced(Plain, Summing):
    """Moves the model by a part of the mean delta. The staler updates are, the smaller the part."""

    #: The largest number of clients that can train at the same time; 1 if no update can be stale.
    clients: int
    quorum: int
    #: The number of clients that wait for a turn while the others train.
    waiting: int = 0
    #: Whether an update's examples and direction may decide how much it counts. Otherwise, n_i and
    #: a_i are 1.
    sees_updates: bool = True
    #: False for formula 1.
    has_momentum: bool = True

    def init(self, weights: Tensors) -> State:
        """Returns the state at version 0."""
        pace = Pace(gain=self._max_gain, updates=float(self.quorum))
        if self.has_momentum:
            return {**with_momentum(weights), _PACE: np.array(astuple(pace))}
        trajectory = Trajectory.starting_at(weights)
        return {**with_model(weights), **trajectory.state, _PACE: np.array(astuple(pace))}

    def accept_all(self, state: State, updates: Sequence[tuple[ClientUpdate, int]]) -> State:
        """Add the updates to the buffer: sum += w a Delta"""
        pace = Pace(*state[_PACE].tolist())
        trajectory = Trajectory.of(state)
        names = without_received(model_of(state)).keys()
        # The trajectory lacks the momentum, which lengthens even the steps of a crooked path. One
        # very stale delta can fill a buffer, so it must not count for a way that is already gone.
        reach = 1 + PUSH if self.has_momentum else 1.0
        rows = []
        for update, staleness in updates:
            weight = self.share(pace, staleness) * (update.examples if self.sees_updates else 1)
            ahead = 1.0
            if self.sees_updates and staleness:
                change = reach * trajectory.change_since(staleness)
                ahead = part_ahead(sample(update.tensors, names), change)
            rows.append((weight * ahead, weight, update.tensors))
        note_stalenesses(state, [staleness for _, staleness in updates])
        return add_all_to_buffer(state, rows)

    def step(self, state: State) -> State:
        """Make the next version, with u = sum / max(sum of weights, W (T + 1/2 + 1/K) / gain)"""
        weight = buffered(state, "weight")
        stalenesses = stalenesses_of(state)
        pace = _with_buffer(Pace(*state[_PACE].tolist()), weight, len(stalenesses))
        timed = [tau for tau in stalenesses if self._shows_duration(pace, tau)]
        pace = self._with_stalenesses(pace, timed)
        timed_share = len(timed) / len(stalenesses)
        delay = timed_share * pace.staleness + (1 - timed_share) * self._full_staleness(pace)
        if not self.has_momentum:
            return self._plain_step(state, pace, delay)

        lap = delay + 1
        straightness = straightness_of(Trajectory.of(state), lap)
        pace = replace(pace, gain=BASE_GAIN * (1 + straightness))
        momentum = AdaptiveMomentum.of(state, PUSH, lap, straightness, lap * pace.updates)
        following = mean_step(state, momentum, _divisor(pace, weight, delay))
        pace = replace(pace, version=pace.version + 1)
        trajectory = momentum.trajectory(state, following)
        return {**following, **trajectory.state, _PACE: np.array(astuple(pace))}

    def _plain_step(self, state: State, pace: Pace, delay: float) -> State:
        """Make the next version with formula 1."""
        trajectory = Trajectory.of(state)
        if pace.lap_versions >= delay + 0.5:
            gain = pace.gain * trajectory.straightness(pace.lap_versions)
            pace = replace(pace, gain=min(self._max_gain, max(MIN_GAIN, gain)), lap_versions=0.0)
        following = mean_step(state, Sgd(1.0), _divisor(pace, buffered(state, "weight"), delay))
        pace = replace(pace, version=pace.version + 1, lap_versions=pace.lap_versions + 1)
        trajectory = trajectory.continued_to(model_of(following))
        return {**following, **trajectory.state, _PACE: np.array(astuple(pace))}

    @property
    def _max_gain(self) -> float:
        return MAX_GAIN if self.sees_updates else MAX_GAIN_UNSEEN

    def _full_staleness(self, pace: Pace) -> float:
        """Returns the mean staleness if all clients train at the same time."""
        return (self.clients - 1) / pace.updates

    def _shows_duration(self, pace: Pace, staleness: int) -> bool:
        """Returns whether this staleness tells how many versions a training takes. The first
        updates from version 0 do not: they are fresh only because the run has just begun.
        """
        return staleness < pace.version or staleness >= self._full_staleness(pace)

    def _far_staleness(self, pace: Pace) -> float:
        """Returns the staleness above which an update is unusually old."""
        return FAR * (1 + max(pace.staleness, self._full_staleness(pace))) - 1

    def share(self, pace: Pace, staleness: int) -> float:
        """Returns the factor of an update's examples in its weight."""
        if not self._shows_duration(pace, staleness):
            return 1.0
        idle = self.waiting / pace.updates
        rarity = (1 + staleness + idle) / (1 + pace.staleness + idle)
        return min(1.0, rarity, (1 + self._far_staleness(pace)) / (1 + staleness))

    def _with_stalenesses(self, pace: Pace, stalenesses: Sequence[int]) -> Pace:
        """Returns the pace with these stalenesses in T."""
        if not stalenesses:
            return pace
        # Without the limit, one site that returns after a week would slow down the run for long.
        limit = self._far_staleness(pace)
        mean = fmean(min(staleness, limit) for staleness in stalenesses)
        timed_updates = pace.timed_updates + len(stalenesses)
        rate = max(len(stalenesses) / timed_updates, 1 / (pace.staleness + 2))
        staleness = pace.staleness + rate * (mean - pace.staleness)
        return replace(pace, staleness=staleness, timed_updates=timed_updates)


def _divisor(pace: Pace, weight: float, delay: float) -> float:
    """Returns the number by which the buffer's sum is divided. weight: its sum of weights."""
    if delay > 0:
        weight = max(weight, pace.weight * (delay + 0.5 + 1 / pace.updates) / pace.gain)
    return weight or 1.0


def _with_buffer(pace: Pace, weight: float, updates: int) -> Pace:
    """Returns the pace with this buffer in W and K. Both means remember about one lap."""
    rate = max(1 / (pace.version + 1), 1 / (pace.staleness + 2))
    return replace(
        pace,
        weight=pace.weight + rate * (weight - pace.weight),
        updates=pace.updates + rate * (updates - pace.updates),
    )


class PacedParameters(Parameters):
    """Take a step along the mean update. The more clients train at the same time, the smaller the
    step is, so that the model converges with any number of clients.
    """

    private: ClassVar[bool] = True
    linear: ClassVar[bool] = True

    strategy: Literal["paced"] = "paced"
    #: Which formula of this strategy is used. 2 has momentum. 1 is the formula of the releases up
    #: to 0.7.0. A run keeps the formula with which it began.
    formula: Literal[1, 2] = 2

    @property
    def has_momentum(self) -> bool:
        """Whether the formula has momentum."""
        return self.formula == 2

    def make(self, experiment: Experiment) -> Strategy:
        """Make the strategy. Cohorts have no staleness, so their steps are whole mean deltas."""
        if experiment.participation.mode == "cohort":
            return FedBuff(Sgd(1.0), constant)
        return self.paced(experiment)

    def default_quorum(self, clients: int) -> int:
        """Returns a fifth of the clients, so that 100 versions are as much work as 20 rounds."""
        return max(super().default_quorum(clients), clients // 5)

    def paced(self, experiment: Experiment) -> Paced:
        """Returns the strategy for a run in concurrent mode."""
        clients = 1 if experiment.max_staleness == 0 else experiment.in_flight
        waiting = experiment.everybody - experiment.in_flight
        # The noise of [privacy] hides an update only if the update's weight is at most 1, and a
        # masked update has no direction.
        is_hidden = bool(experiment.privacy or experiment.secure_aggregation)
        return Paced(clients, experiment.quorum, max(0, waiting), not is_hidden, self.has_momentum)
