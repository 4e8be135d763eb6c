"""Balanced, Fluffle's default: a client counts by its examples, however often it answers.

The strategy remembers the last delta of every client (``delta_cache``), and steps along their mean
with a momentum (``round_step``). The coordinator lets the clients start together (``rounds``).

benchmarks/defaults compares the strategy with synchronous rounds.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from typing import Any, Literal

import numpy as np

from fluffle.aggregator.disk_space import Disk
from fluffle.aggregator.strategies.arithmetic.adaptive_momentum import with_momentum
from fluffle.aggregator.strategies.arithmetic.server_optimizers import Sgd
from fluffle.aggregator.strategies.arithmetic.staleness_weights import constant
from fluffle.aggregator.strategies.arithmetic.state_operations import Plain, with_model
from fluffle.aggregator.strategies.arithmetic.trajectory import Trajectory
from fluffle.aggregator.strategies.base import State, Strategy, model_of, unwrap_strategy
from fluffle.aggregator.strategies.methods.balanced.cache_entries import add_new, mark_departed
from fluffle.aggregator.strategies.methods.balanced.cache_space import CACHE_MB, CacheSpace
from fluffle.aggregator.strategies.methods.balanced.delta_cache import LIMITS, CacheLimits
from fluffle.aggregator.strategies.methods.balanced.earlier import (
    first_formula,
    fourth_formula,
    second_formula,
)
from fluffle.aggregator.strategies.methods.balanced.round_step import (
    first_round,
    has_round_step,
    next_version,
)
from fluffle.aggregator.strategies.methods.fedopt import FedOpt
from fluffle.aggregator.strategies.methods.paced import PacedKeys
from fluffle.base.sizes import MB
from fluffle.schemas import ClientUpdate, Experiment, Tensors
from fluffle.schemas.consistency.selection_and_trigger import UNIFORM, UPDATES
from fluffle.schemas.table_base import Positive

#: Each version reads all remembered deltas, so their number is limited.
MAX_CLIENTS = 500
#: If there are more clients for each one that trains, a delta is outdated long before the next.
MAX_FOR_EACH_TRAINING = 4

Formula = Literal[1, 2, 3, 4, 5]


@dataclass(frozen=True, slots=True)
class Balanced(Plain):
    """Moves the model along the mean of all clients' last deltas, by their examples."""

    #: The number of all clients, and how many of them can train at the same time.
    clients: int
    training: int
    #: None if the user has set no limit.
    max_cache_bytes: int | None
    #: Makes the versions of a run whose deltas cannot be remembered.
    otherwise: Strategy
    formula: Formula = 5
    #: Whether running statistics have the factor f_i.
    fades: bool = True
    #: None: all deltas are in memory.
    disk: Disk | None = None
    #: Whether the coordinator lets the clients start together.
    has_rounds: bool = False

    @property
    def space(self) -> CacheSpace:
        """The room for the remembered deltas."""
        return CacheSpace(self.clients, self.max_cache_bytes, self.disk)

    def init(self, weights: Tensors) -> State:
        """Returns the state at version 0. It decides for the whole run whether to remember."""
        if self.obstacle(weights):
            return self.otherwise.init(weights)
        limits = np.array(CacheLimits(self.training, self.space.capacity(weights)), np.float64)
        if self.formula == 5 and self.training >= self.clients:
            return {**first_round(weights, self.has_rounds), LIMITS: limits}
        if self.formula >= 4:
            return {**with_momentum(weights), LIMITS: limits}
        return {**with_model(weights), **Trajectory.starting_at(weights).state, LIMITS: limits}

    def obstacle(self, weights: Tensors) -> str | None:
        """Returns why a run with this model cannot remember its deltas; None if it can."""
        if self.clients > MAX_CLIENTS:
            return f"the run has more than {MAX_CLIENTS} clients"
        if self.clients > MAX_FOR_EACH_TRAINING * self.training:
            return f"fewer than 1 of {MAX_FOR_EACH_TRAINING} clients train at the same time"
        return self.space.obstacle(weights)

    def accept(self, state: State, update: ClientUpdate, staleness: int) -> State:
        """Add the update to the buffer."""
        if not has_delta_cache(state):
            return self.otherwise.accept(state, update, staleness)
        return add_new(state, update, staleness, self.disk.folder if self.disk else None)

    def step(self, state: State) -> State:
        """Make the next version."""
        if not has_delta_cache(state):
            return self.otherwise.step(state)
        if has_round_step(state):
            return next_version(state, self.fades)
        if self.formula == 1:
            return first_formula(state, self.fades)
        # Sites are in both numbers, so a replay has the same difference, whoever has joined.
        waiting = self.clients - self.training
        if self.formula < 4:
            return second_formula(state, self.fades, waiting, is_noisy=self.formula == 3)
        return fourth_formula(state, self.fades, waiting)


def allows_rounds(experiment: Experiment) -> bool:
    """Returns False if the experiment's keys need every version to reach the clients."""
    limit = experiment.max_staleness
    return (
        experiment.aggregation.strategy == "balanced"
        and experiment.aggregation.trigger == UPDATES
        and (limit is None or limit * experiment.quorum >= 2 * experiment.in_flight)
        and experiment.participation.selection == UNIFORM
    )


def has_delta_cache(state: State) -> bool:
    """Returns whether this is the state of a run that remembers its clients' last deltas."""
    return LIMITS in state


def without_sites(state: State, sites: Collection[str]) -> State:
    """Returns a state whose next version has no part of these sites' deltas."""
    return mark_departed(state, sites) if sites and has_delta_cache(state) else state


def memory_note(strategy: Strategy, state: State, has_speeds: bool = True) -> str | None:
    """Returns the line that says which formula a run with this first state has; None for other
    strategies. has_speeds: whether the clients can have speeds of their own.
    """
    strategy = unwrap_strategy(strategy)
    if not isinstance(strategy, Balanced):
        return None
    model = model_of(state)
    if not has_delta_cache(state):
        effect = ". So slow clients count less than their examples" if has_speeds else ""
        return f"balanced uses the formula of paced, because {strategy.obstacle(model)}{effect}"
    note = "balanced remembers each client's last update, so clients count by their examples"
    warning = strategy.space.warning(model)
    return f"{note}. {warning}" if warning else note


class BalancedParameters(PacedKeys):
    """Remember the last update of every client, so that each client counts by its examples, however
    often it answers.
    """

    strategy: Literal["balanced"] = "balanced"
    #: The largest total size, in MB, of the last updates of all clients. If the updates could need
    #: more, the run uses the formula of paced. If you do not set this key, a run with at most 48
    #: clients may use more than the default, as long as the disk has room.
    max_cache_mb: Positive | None = CACHE_MB
    #: Which formula of this strategy is used. With 5, clients start together, unless only some of
    #: them train at a time. Then it is like 4, the formula of 0.8.0, whose momentum can spoil a
    #: short run. 2 is that of 0.5.0 to 0.7.0, and 3 that of 0.7.0 for strong compression. 1 is that
    #: of 0.4.0, with which the model can oscillate in runs with 20 to 200 clients. A run keeps the
    #: formula with which it began.
    formula: Formula = 5
    #: Layers such as batch normalisation have running statistics, which the model gets from the
    #: clients. fresh: use only statistics that still fit the model's weights. all: use outdated
    #: ones too, as releases up to 0.5.0 did. A run keeps the value with which it began.
    running_statistics: Literal["fresh", "all"] = "fresh"

    def model_post_init(self, context: Any, /) -> None:
        """A stored experiment must show whether the user has set the limit."""
        if "max_cache_mb" not in self.model_fields_set:
            object.__setattr__(self, "max_cache_mb", None)

    @property
    def has_momentum(self) -> bool:
        """Whether the formula has momentum."""
        return self.formula >= 4

    def make(self, experiment: Experiment) -> Strategy:
        """Make the strategy. Cohorts have no staleness, so their steps are whole mean deltas."""
        if experiment.participation.mode == "cohort":
            return FedOpt(Sgd(1.0), "examples", constant)
        most = None if self.max_cache_mb is None else round(MB * self.max_cache_mb)
        paced = self.paced(experiment)
        fades = self.running_statistics == "fresh"
        clients = experiment.everybody
        rounds = allows_rounds(experiment)
        return Balanced(
            clients, experiment.in_flight, most, paced, self.formula, fades, has_rounds=rounds
        )
