"""Balanced, Fluffle's default: a client counts by its examples, however often it answers.

The strategy remembers the last delta of every client, and moves along their mean::

    x <- x + eta sum_i p_i a_i Delta_i + sum_{i in buffer} c_i (a_i Delta_i - a'_i Delta'_i)

    p_i = n_i / sum_j n_j,   eta = min(1, gain / T),   c_i = min(JUMP, p_i (E_i - eta))

a_i is the part of a delta that is still ahead, and the gain follows the model's path; both are as
in ``paced``. T is the mean delay of the deltas in versions, by examples. The second sum corrects
the past: the client's earlier delta Delta'_i has stood in for the new one, in steps that add up to
E_i. If the model stands still, all a_i are 1 and the second sum is 0. So the model ends where
FedAvg ends. While all clients answer for each version, each step is FedAvg's.

A delta that is ``UNUSUAL`` times as long as expected counts once, as in a round, and is not
remembered. A client that is silent for ``SILENCE`` of its periods is forgotten until it answers.

Values that are not trained (batch-norm statistics) are averaged with the weights p_i.
benchmarks/defaults compares the strategy with synchronous rounds.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable
from dataclasses import astuple, dataclass, replace
from statistics import median
from typing import Literal

import numpy as np

from fluffle.aggregator.strategies.base import State, Strategy, innermost, model_of
from fluffle.aggregator.strategies.fedopt import FedOpt
from fluffle.aggregator.strategies.fold import Sum, add_all_scaled, squared_norm
from fluffle.aggregator.strategies.last_deltas import (
    SAMPLE_BYTES,
    LastDelta,
    NewDelta,
    Note,
    add_new,
    last_deltas,
    new_deltas,
    take_gone,
    with_entries,
    with_gone,
)
from fluffle.aggregator.strategies.operations import (
    Plain,
    is_non_trainable,
    server_step,
    with_model,
)
from fluffle.aggregator.strategies.optimizers import Sgd
from fluffle.aggregator.strategies.paced import PacedKeys
from fluffle.aggregator.strategies.staleness import constant
from fluffle.aggregator.strategies.trail import Trail, part_ahead, sample
from fluffle.base.sizes import MB, human_bytes
from fluffle.schemas import ClientUpdate, Experiment, Tensors
from fluffle.schemas.table import Positive
from fluffle.schemas.tensors import Array

#: A gain of 1 moves the model as fast as rounds whose clients all have the mean duration.
MIN_GAIN = 1.0
MAX_GAIN = 3.0
#: Equal delays let a model swing most easily. So the limit of the gain is the first number, plus
#: the second times the delays' standard deviation as a part of their mean.
_GAIN_IN_STEP = 1.8
_GAIN_BY_SPREAD = 1.5
#: The largest correction, as a part of the difference between a client's two deltas.
JUMP = 0.3
UNUSUAL = 3.0
SILENCE = 3.0
#: Each version reads all remembered deltas, so their number is limited.
MAX_CLIENTS = 500
#: If there are more clients for each one that trains, a delta is outdated long before the next.
MAX_FOR_EACH_TRAINING = 4
#: A period grows at most by the first factor, so a week of silence does not become the period. It
#: falls at most to the second factor, so one quick training does not end in being forgotten.
_PERIOD_RISE = 4.0
_PERIOD_FALL = 0.7

_COURSE = "server/course"

#: Deltas, each with its factor in a step.
Terms = list[tuple[float, Tensors]]


@dataclass(frozen=True, slots=True)
class Course:
    """The strategy's own numbers. A replay needs those of the run's start, whoever joins later."""

    #: How many clients can train at the same time, and how many deltas may be remembered.
    training: float
    room: float
    gain: float = MAX_GAIN
    version: float = 0.0
    #: The sum of all eta.
    progress: float = 0.0
    #: The number of versions in the present lap.
    lap_versions: float = 0.0


@dataclass(frozen=True, slots=True)
class Balanced(Plain):
    """Moves the model along the mean of all clients' last deltas, by their examples."""

    #: The number of all clients, and how many of them can train at the same time.
    clients: int
    training: int
    max_cache_bytes: int
    #: Makes the versions of a run whose deltas cannot be remembered.
    otherwise: Strategy

    def init(self, weights: Tensors) -> State:
        """Returns the state at version 0. It decides for the whole run whether to remember."""
        if self.obstacle(weights):
            return self.otherwise.init(weights)
        room = self.max_cache_bytes // _entry_bytes(weights)
        course = Course(float(self.training), float(room))
        trail = Trail.starting_at(weights)
        return {**with_model(weights), **trail.state, _COURSE: np.array(astuple(course))}

    def obstacle(self, weights: Tensors) -> str | None:
        """Returns why a run with this model cannot remember its deltas; None if it can."""
        if self.clients > MAX_CLIENTS:
            return f"the run has more than {MAX_CLIENTS} clients"
        if self.clients > MAX_FOR_EACH_TRAINING * self.training:
            return f"fewer than 1 of {MAX_FOR_EACH_TRAINING} clients train at the same time"
        needed = self.clients * _entry_bytes(weights)
        if needed > self.max_cache_bytes:
            return (
                f"the last updates of {self.clients} clients need {human_bytes(needed)}, but "
                f"aggregation.max_cache_mb is {self.max_cache_bytes / MB:g}"
            )
        return None

    def accept(self, state: State, update: ClientUpdate, staleness: int) -> State:
        """Add the update to the buffer."""
        if not remembers(state):
            return self.otherwise.accept(state, update, staleness)
        return add_new(state, update, staleness)

    def step(self, state: State) -> State:
        """Make the next version."""
        return _Step(state).following() if remembers(state) else self.otherwise.step(state)


def remembers(state: State) -> bool:
    """Returns whether this is the state of a run that remembers its clients' last deltas."""
    return _COURSE in state


def without_sites(state: State, sites: Collection[str]) -> State:
    """Returns a state whose next version has no part of these sites' deltas."""
    return with_gone(state, sites) if sites and remembers(state) else state


def memory_note(strategy: Strategy, state: State) -> str | None:
    """Returns the line that says which formula a run with this first state has; None for other
    strategies.
    """
    strategy = innermost(strategy)
    if not isinstance(strategy, Balanced):
        return None
    if remembers(state):
        return "balanced remembers each client's last update, so clients count by their examples"
    return (
        f"balanced uses the formula of paced, because {strategy.obstacle(model_of(state))}. So "
        "slow clients count less than their examples"
    )


class _Step:
    """The way from one version to the next."""

    def __init__(self, state: State) -> None:
        self._state = dict(state)
        gone = take_gone(self._state)
        course = Course(*state[_COURSE].tolist())
        self._course = replace(course, version=course.version + 1)
        self._model = model_of(state)
        self._trail = Trail.of(state).ending_at(self._model)
        self._before = last_deltas(state)
        new = new_deltas(state)
        self._updates = sum(one.updates for one in new.values())
        self._new = {entry: one for entry, one in new.items() if entry not in gone}
        #: The entries that this step replaces, and the new deltas that it does not remember.
        self._changed = {entry: self._entry_for(entry, one) for entry, one in self._new.items()}
        self._unusual = self._set_unusual_aside()
        self._forget(gone | self._silent())
        self._counting = self._with_examples()
        self._examples = math.fsum(last.note.examples for last in self._counting.values())

    def following(self) -> State:
        """Returns the state of the next version."""
        if not self._counting:  # only sites that have left have answered
            state = {k: a for k, a in self._state.items() if k.startswith(("model/", "server/"))}
            return self._finished(state, self._course)
        delay, spread = self._delay()
        course = self._after_lap(delay)
        gain = min(course.gain, _GAIN_IN_STEP + _GAIN_BY_SPREAD * spread)
        eta = min(1.0, gain / delay)
        terms = self._terms(eta)
        shares = self._value_shares()
        _, heaviest = max(shares, key=lambda pair: pair[0])
        state = server_step(
            self._state,
            Sgd(1.0),
            delta=lambda key, part: _sum(terms, key, part),
            value=lambda key, part: _sum(shares, key, part),
            exact=heaviest.__getitem__,
        )
        return self._finished(state, replace(course, gain=gain, progress=course.progress + eta))

    def _finished(self, state: State, course: Course) -> State:
        # Sites that have joined can make the entries too many. Those with the fewest examples go.
        by_size = sorted(self._counting, key=lambda entry: -self._counting[entry].note.examples)
        self._forget(by_size[int(course.room) :])
        trail = self._trail.continued_to(model_of(state))
        entries = with_entries(self._state, self._changed)
        return {**state, **entries, **trail.state, _COURSE: np.array(astuple(course))}

    # ---- the entries

    def _entry_for(self, entry: str, new: NewDelta) -> LastDelta:
        course = self._course
        period = new.staleness + 1
        if (before := self._before.get(entry)) is not None:
            gap = course.version - before.note.version
            usual = before.note.period
            period = max(period, min(gap, _PERIOD_RISE * usual), _PERIOD_FALL * usual)
        trained = (a for key, a in sorted(new.tensors.items()) if not is_non_trainable(key))
        length = math.sqrt(math.fsum(map(squared_norm, trained)))
        note = Note(new.examples, new.staleness, course.version, course.progress, period, length)
        base = self._trail.points[-1] - self._trail.way_since(new.staleness)
        return LastDelta(note, new.tensors, sample(new.tensors, self._model), base)

    def _set_unusual_aside(self) -> dict[str, LastDelta]:
        """Returns the new deltas that are too long to be remembered. Their clients keep their
        earlier deltas.
        """
        counting = self._with_examples()
        unusual = {
            entry: last
            for entry, last in self._changed.items()
            if last.note.length > UNUSUAL * self._expected_length(entry, counting)
        }
        for entry, last in unusual.items():
            earlier = self._before.get(entry, LastDelta(last.note))
            self._changed[entry] = replace(earlier, note=last.note)
        return unusual

    def _expected_length(self, entry: str, counting: dict[str, LastDelta]) -> float:
        """Returns the length of the client's earlier delta, or else the usual one of the others. A
        client with more examples takes more steps, so its first delta may be longer.
        """
        if entry in self._before:
            return self._before[entry].note.length
        own = counting[entry].note
        others = [
            other.note.length * max(1.0, own.examples / other.note.examples)
            for name, other in counting.items()
            if name != entry
        ]
        return median(others) if others else math.inf

    def _silent(self) -> set[str]:
        counting = self._with_examples()
        # Clients that are chosen at random have gaps of this length, whatever their last gaps were.
        usual = max(self._course.training, len(self._before)) / self._updates
        return {
            entry
            for entry, last in counting.items()
            if self._course.version - last.note.version > SILENCE * max(last.note.period, usual)
        }

    def _forget(self, entries: Collection[str]) -> None:
        for entry, last in self._with_examples().items():
            if entry in entries:
                self._changed[entry] = LastDelta(replace(last.note, examples=0.0))

    def _with_examples(self) -> dict[str, LastDelta]:
        entries = sorted((self._before | self._changed).items())
        return {entry: last for entry, last in entries if last.note.examples}

    # ---- the step

    def _share(self, last: LastDelta) -> float:
        """Returns p_i."""
        return last.note.examples / self._examples

    def _answered(self) -> float:
        """Returns the part of the first trainings that have ended."""
        return min(1.0, len(self._before.keys() | self._new.keys()) / self._course.training)

    def _delay(self) -> tuple[float, float]:
        """Returns T, and the standard deviation of the delays as a part of their mean."""
        delays = [(self._share(last), self._delay_of(last)) for last in self._counting.values()]
        mean = math.fsum(share * delay for share, delay in delays)
        variance = math.fsum(share * (delay - mean) * (delay - mean) for share, delay in delays)
        # The first updates are fresh only because the run has just begun.
        training = self._course.training
        unanswered = (1 - self._answered()) * training
        at_first = min(unanswered / self._updates, training / self._course.version)
        return max(mean, at_first), math.sqrt(variance) / mean

    def _delay_of(self, last: LastDelta) -> float:
        """Returns the number of versions for which a delta lags behind the model."""
        note = last.note
        # What c_i does not correct is half a period older than its staleness says.
        uncorrected = max(0.0, 1 - JUMP / (self._share(last) * self._course.gain))
        lag = note.staleness + 0.5 + uncorrected * (note.period - 1) / 2
        # Clients that answer at the same moment start from the same version. The first of their
        # updates are fresh, but all lead to the same point.
        training = self._course.training
        idle = max(0.0, len(self._before) - training) / self._updates
        return max(lag, min(note.period - idle, training / self._updates))

    def _after_lap(self, delay: float) -> Course:
        """Returns the course, with a new gain if a training's time has passed since the last."""
        course = self._course
        newcomers = self._new.keys() - self._before.keys()
        if any(self._share(self._changed[entry]) > 0.5 for entry in newcomers):
            # The gain has followed the way to an optimum that most of the examples do not share.
            return replace(course, gain=MAX_GAIN, lap_versions=1.0)
        if course.lap_versions < delay:
            return replace(course, lap_versions=course.lap_versions + 1)
        gain = course.gain * self._trail.straightness(course.lap_versions)
        return replace(course, gain=min(MAX_GAIN, max(MIN_GAIN, gain)), lap_versions=1.0)

    def _value_shares(self) -> Terms:
        """Returns the terms for the values that are not trained."""
        known = [last for last in self._counting.values() if last.tensors]
        total = math.fsum(last.note.examples for last in known)
        shares = [(last.note.examples / total, last.tensors) for last in known]
        return shares or [(1.0, self._model)]

    def _terms(self, eta: float) -> Terms:
        terms: Terms = []
        for entry, last in self._counting.items():
            share = self._share(last)
            factor = eta * share
            before = self._before.get(entry)
            if entry in self._unusual:
                terms += self._ahead(share * self._answered(), self._unusual[entry])
                continue
            if entry in self._new and before is not None and before.tensors:
                stood_in = self._course.progress - before.note.progress
                correction = min(JUMP, share * max(0.0, stood_in - eta))
                terms += self._ahead(-correction, before)
                factor += correction
            terms += self._ahead(factor, last)
        return terms

    def _ahead(self, factor: float, last: LastDelta) -> Terms:
        """Returns the part of a delta that is still ahead, with this factor."""
        if not last.tensors:
            return []
        factor *= part_ahead(last.sample, self._trail.points[-1] - last.base)
        return [(factor, last.tensors)] if factor else []


def _sum(terms: Iterable[tuple[float, Tensors]], key: str, part: slice) -> Sum:
    """For one tensor, returns a slice of the terms' sum."""
    total = np.zeros(part.stop - part.start)
    rows: list[tuple[float, Array]] = [(w, tensors[key].reshape(-1)[part]) for w, tensors in terms]
    add_all_scaled(total, rows)
    return total


def _entry_bytes(weights: Tensors) -> int:
    return SAMPLE_BYTES + sum(array.nbytes for array in weights.values())


class BalancedParameters(PacedKeys):
    """Remember the last update of every client, so that each client counts by its examples, however
    often it answers.
    """

    strategy: Literal["balanced"] = "balanced"
    #: The largest total size, in MB, of the last updates of all clients. If the updates could need
    #: more memory and disk space, the run uses the formula of paced.
    max_cache_mb: Positive = 1000.0

    def make(self, experiment: Experiment) -> Strategy:
        """Make the strategy. Cohorts have no staleness, so their steps are whole mean deltas."""
        if experiment.participation.mode == "cohort":
            return FedOpt(Sgd(1.0), "examples", constant)
        most = round(MB * self.max_cache_mb)
        return Balanced(experiment.everybody, experiment.in_flight, most, self.paced(experiment))
