"""Balanced, Fluffle's default: a client counts by its examples, however fast it is.

Each round moves the model along a mean delta, with a momentum (``round_step``). The mean needs only
the round's weighted sum (``round_sum``). Where the last delta of every client can be remembered, it
stands in for a late client (``delta_cache``). The coordinator's ``rounds`` says when a round ends.

benchmarks/defaults compares the strategy with synchronous rounds.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import ClassVar, Literal

import numpy as np

from fluffle.aggregator.disk_space import Disk
from fluffle.aggregator.strategies.arithmetic.server_optimizers import Sgd
from fluffle.aggregator.strategies.arithmetic.state_operations import Plain
from fluffle.aggregator.strategies.base import (
    Parameters,
    State,
    Strategy,
    Summing,
    model_of,
    unwrap_strategy,
)
from fluffle.aggregator.strategies.methods.balanced.cache_entries import add_new, mark_departed
from fluffle.aggregator.strategies.methods.balanced.cache_space import CacheSpace
from fluffle.aggregator.strategies.methods.balanced.delta_cache import CAPACITY, LastDeltas
from fluffle.aggregator.strategies.methods.balanced.round_step import first_round, note_loss
from fluffle.aggregator.strategies.methods.balanced.round_sum import add_to_sum, step_by_sum
from fluffle.aggregator.strategies.methods.fedopt import FedOpt
from fluffle.base.sizes import MB
from fluffle.schemas import ClientUpdate, Experiment, Tensors
from fluffle.schemas.table_base import Positive
from fluffle.schemas.tables.aggregation import FORMULA, WHOLE_ROUNDS

#: Each round writes a file for every client that has answered, so their number is limited.
MAX_CLIENTS = 2000


@dataclass(frozen=True, slots=True)
class Balanced(Plain, Summing):
    """Moves the model along each round's mean delta, with a momentum."""

    #: The number of clients whose last deltas are remembered if there is room, or 0.
    clients: int
    #: None if the user has set no limit.
    max_cache_bytes: int | None = None
    rate: float = 1.0
    by_examples: bool = True
    #: Whether a round can have several versions.
    is_split: bool = False
    #: False if the model must not depend on the clients' losses, because no noise covers them.
    reads_losses: bool = True
    #: None: all deltas are in memory.
    disk: Disk | None = None

    @property
    def space(self) -> CacheSpace:
        """The room for the remembered deltas."""
        return CacheSpace(self.clients, self.max_cache_bytes, self.disk)

    def init(self, weights: Tensors) -> State:
        """Returns the state at version 0. It decides for the whole run whether to remember."""
        state = first_round(weights, self.is_split)
        if self.clients and not self.space.obstacle(weights):
            state[CAPACITY] = np.array(self.space.capacity(weights), np.float64)
        return state

    def accept_all(self, state: State, updates: Sequence[tuple[ClientUpdate, int]]) -> State:
        """Add the updates to the buffer."""
        for update, _ in updates if self.reads_losses else ():
            note_loss(state, update)
        if not has_delta_cache(state):
            return add_to_sum(state, updates, self.by_examples)
        for update, staleness in updates:
            state = add_new(state, update, staleness, self.space.disk_for(update.tensors))
        return state

    def step(self, state: State) -> State:
        """Make the next version."""
        if has_delta_cache(state):
            return LastDeltas(state).step(self.rate)
        return step_by_sum(state, self.rate)


def has_delta_cache(state: State) -> bool:
    """Returns whether this is the state of a run that remembers its clients' last deltas."""
    return CAPACITY in state


def without_sites(state: State, sites: Collection[str]) -> State:
    """Returns a state whose next version has no part of these sites' deltas."""
    return mark_departed(state, sites) if sites and has_delta_cache(state) else state


def memory_note(strategy: Strategy, state: State) -> str | None:
    """Returns a line if the room for the last updates is lacking or may run out in a run with this
    first state.
    """
    strategy = unwrap_strategy(strategy)
    if not (isinstance(strategy, Balanced) and strategy.clients):
        return None
    if has_delta_cache(state):
        return strategy.space.warning(model_of(state))
    obstacle = strategy.space.obstacle(model_of(state))
    return f"Rounds wait for slow clients, whose last updates cannot stand in, because {obstacle}"


class BalancedParameters(Parameters):
    """Train in rounds that do not wait for stragglers, and move the model along each round's mean
    update, with a momentum while the loss falls. Each client counts by its examples. In cohorts,
    this is FedAvg.
    """

    private: ClassVar[bool] = True
    linear: ClassVar[bool] = True

    strategy: Literal["balanced"] = "balanced"
    #: The factor of each round's mean update (eta).
    server_learning_rate: Positive = 1.0
    #: The largest total size, in MB, of the last updates of all clients. If they need more, rounds
    #: wait for slow clients instead. Default: 1000, or for at most 48 clients, as much as the disk
    #: has room for.
    max_cache_mb: Positive | None = None
    #: The number under which a run's folder records the rule. Only stored runs have another one.
    formula: Literal[1, 2, 3, 4, 5, 6, 7] = FORMULA
    #: Has no effect. Only stored runs with another formula have a value.
    running_statistics: Literal["fresh", "all"] | None = None

    def default_quorum(self, clients: int) -> int:
        """Returns the size of a round. Up to formula 5, a round had five versions."""
        if self.formula >= WHOLE_ROUNDS:
            return clients
        return max(super().default_quorum(clients), clients // 5)

    def make(self, experiment: Experiment) -> Strategy:
        """Make the strategy. A cohort's step is that of FedAvg."""
        by_examples = not experiment.counts_equally
        if not experiment.has_rounds:
            return FedOpt(Sgd(self.server_learning_rate), "examples" if by_examples else "uniform")
        # Masks and noise hide single updates. If clients take turns, an update is outdated long
        # before the next.
        is_hidden = experiment.privacy or experiment.secure_aggregation
        may_remember = not is_hidden and experiment.in_flight == experiment.everybody <= MAX_CLIENTS
        return Balanced(
            experiment.everybody if may_remember else 0,
            None if self.max_cache_mb is None else round(MB * self.max_cache_mb),
            self.server_learning_rate,
            by_examples,
            is_split=not (experiment.has_grace and experiment.awaits_trainings),
            reads_losses=not experiment.may_have_epsilon,
        )
