"""A round's mean delta from the last delta of every client, so that a late client keeps its share::

    mean = sum_i p_i a_i Delta_i / max(sum_i p_i a_i, P, 3/4)

p_i is the client's share of the examples, and P is that of the clients that have answered in this
round. a_i is the part of the delta that is still ahead of the model. If the model stands still, all
a_i are 1, so the model ends where FedAvg ends, however slow a client is.

While the loss falls, the step is damped as in ``round_step``. Any other training may circle around
its answer, as a game does. FedAvg's own step then lags by half a round, and deltas that are A
rounds old lag by A more. So the step is divided by 1 + 2 A. It is never damped below the part of
the mean that the model has not gone yet.

A delta stays until its client answers again, leaves the run, or is ``ABSENT`` times as late as it
was last time. A delta that is ``UNUSUAL`` times as long as expected counts in one version and is
not remembered, so it does its harm only once.

A run with few clients may exceed the default of ``max_cache_mb``, but only if the disk has room and
the aggregator runs without ``--replicate``. If more sites join later than there is room for, the
deltas of the smallest sites are not remembered.

Values that are not trained (batch-norm statistics) are averaged with the weights n_i f_i, where
f_i = 1 / (1 + (|x - x_base| / |Delta_i|)^8). With the examples n_i alone, a client that has left
keeps the statistics of long-gone weights in the model. With the buffer alone, the model has those
of the fast clients' inputs.
"""

import math
from collections.abc import Collection, Iterable
from dataclasses import replace
from itertools import islice
from operator import mul

import numpy as np

from fluffle.aggregator.expected_norm import STRAIGHT_LINE
from fluffle.aggregator.mapped_tensors import release_pages
from fluffle.aggregator.strategies.arithmetic.state_operations import is_non_trainable
from fluffle.aggregator.strategies.arithmetic.summation import Sum, add_all_scaled, squared_norm
from fluffle.aggregator.strategies.arithmetic.threads import map_in_threads
from fluffle.aggregator.strategies.arithmetic.trajectory import dot, part_ahead, sample
from fluffle.aggregator.strategies.base import State, model_of
from fluffle.aggregator.strategies.methods.balanced.cache_entries import (
    DeltaFacts,
    LastDelta,
    NewDelta,
    last_deltas,
    new_deltas,
    pop_departed,
    with_entries,
)
from fluffle.aggregator.strategies.methods.balanced.round_step import Mean, Round, damping
from fluffle.schemas import Tensors
from fluffle.schemas.rows import row_of, sum_on_device
from fluffle.schemas.tensors import Array

#: A delta that is so many times as long as expected is not remembered.
UNUSUAL = 3.0
#: A client's first delta is compared with so many others.
_PEERS = 64
#: A client is forgotten after this multiple of the rounds that its last training took.
ABSENT = 10
#: A round with a lower share of the examples is not full. Its small clients must not take the place
#: of the others, and if a set quorum or deadline has ended it, a momentum would make it swing.
FULL_ROUND = 0.75
#: How many deltas may be remembered. The state has this number, because a replay needs that of the
#: run's start, whoever joins later.
CAPACITY = "server/capacity"

#: Deltas, each with its factor in a step.
Terms = list[tuple[float, Tensors]]


class LastDeltas:
    """The clients' last deltas between the closing of a buffer and the next version."""

    def __init__(self, state: State) -> None:
        self._state = dict(state)
        gone = pop_departed(self._state)
        self._capacity = int(state[CAPACITY].item())
        self._model = model_of(state)
        new = new_deltas(state)
        self._round = Round.of(state, (one.staleness for one in new.values()))
        self._number = self._round.numbers.round
        self._before = last_deltas(state)
        staying = [entry for entry in new if entry not in gone]
        on_host = sum(not row_of(new[entry].tensors) for entry in staying)
        sizes = [array.size for array in self._model.values()]
        entries = map_in_threads(lambda e: self._entry_for(new[e]), staying, sizes, on_host)
        self._changed = dict(zip(staying, entries, strict=True))
        self._unusual = self._set_unusual_aside()
        self._has_lost_site = any(self._before[e].facts.examples for e in gone & {*self._before})
        self._forget(gone | self._absent())

    def step(self, rate: float) -> State:
        """Returns the state of the next version."""
        numbers = self._round.numbers
        if self._unusual or self._has_lost_site:
            numbers = replace(numbers, drops_momentum=1.0)
        counting = (self._unusual.get(entry, last) for entry, last in self._counting.items())
        deltas = [last for last in counting if last.tensors]
        factors = [pair for pair in zip(self._factors(deltas), deltas, strict=True) if pair[0]]
        terms = [(factor, last.tensors) for factor, last in factors]
        shares = self._value_shares()
        _, heaviest = max(shares, key=lambda pair: pair[0])
        summed = sum_on_device(terms, {})
        mean = Mean(
            lambda key, part: summed[key].reshape(-1)[part] if summed else _sum(terms, key, part),
            self._sampled((factor, last.sample) for factor, last in factors),
            allows_momentum=not self._round.is_split or self._turnout() >= FULL_ROUND,
            value=lambda key, part: _sum(shares, key, part),
            exact=heaviest.__getitem__,
            terms=1 if summed else len(terms),
        )
        state = self._round.following(self._state, mean, rate, numbers)
        # Sites that have joined can make the entries too many. Those with the fewest examples go.
        by_size = sorted(self._counting, key=lambda entry: -self._counting[entry].facts.examples)
        self._forget(set(by_size[self._capacity :]))
        return state | with_entries(self._state, self._changed)

    def _forget(self, entries: Collection[str]) -> None:
        """Leave these clients out until they answer again."""
        for entry, last in self._with_examples().items():
            if entry in entries:
                self._changed[entry] = LastDelta(replace(last.facts, examples=0.0))
        self._counting = self._with_examples()
        self._examples = math.fsum(last.facts.examples for last in self._counting.values())

    def _share(self, last: LastDelta) -> float:
        return last.facts.examples / self._examples

    def _turnout(self) -> float:
        """Returns the share of the examples whose clients have answered in this round."""
        answered = (last for last in self._counting.values() if last.facts.round == self._number)
        return math.fsum(map(self._share, answered))

    def _absent(self) -> set[str]:
        return {
            entry
            for entry, last in self._with_examples().items()
            if self._number - last.facts.round > ABSENT * (1 + last.facts.lag)
        }

    def _factors(self, deltas: list[LastDelta]) -> list[float]:
        """Returns the factor of each delta in the step."""
        start = self._round.start
        parts = [self._share(last) * part_ahead(last.sample, start - last.base) for last in deltas]
        divisor = max(math.fsum(parts), self._turnout(), FULL_ROUND)
        factors = [part / divisor for part in parts]
        if self._round.is_descent:
            weight = damping((one.facts.lag, one.facts.examples) for one in self._counting.values())
        else:
            ages = (self._number - last.facts.round + last.facts.lag for last in deltas)
            weight = 1 / (1 + 2 * math.fsum(map(mul, factors, ages, strict=True)))
        if weight < 1:
            weight = max(weight, self._not_gone(deltas, factors))
        return [weight * factor for factor in factors]

    def _not_gone(self, deltas: list[LastDelta], factors: list[float]) -> float:
        """Returns by which part the mean is longer than the model's way since the deltas' bases."""
        way = self._sampled((self._share(last), self._round.start - last.base) for last in deltas)
        mean = self._sampled(zip(factors, (last.sample for last in deltas), strict=True))
        gone, whole = dot(way, way), dot(mean, mean)
        return 1 - math.sqrt(gone / whole) if gone < whole else 0.0

    def _sampled(self, terms: Iterable[tuple[float, Sum]]) -> Sum:
        return sum((factor * one for factor, one in terms), np.zeros_like(self._round.start))

    def _entry_for(self, new: NewDelta) -> LastDelta:
        trained = (a for key, a in sorted(new.tensors.items()) if not is_non_trainable(key))
        row = row_of(new.tensors)
        facts = DeltaFacts(
            examples=new.examples,
            round=self._number,
            lag=self._round.lag_of(new.staleness),
            length=math.sqrt(row.square if row else math.fsum(map(squared_norm, trained))),
        )
        base = self._round.base_of(new.staleness)
        last = LastDelta(facts, new.tensors, sample(new.tensors, self._model), base)
        release_pages(new.tensors.values())
        return last

    def _set_unusual_aside(self) -> dict[str, LastDelta]:
        """Returns the new deltas that are too long to be remembered. Their clients keep their
        earlier deltas.
        """
        counting = self._with_examples()
        unusual = {
            entry: last
            for entry, last in self._changed.items()
            if last.facts.length > UNUSUAL * self._expected_length(entry, counting)
        }
        for entry, last in unusual.items():
            earlier = self._before.get(entry, LastDelta(last.facts))
            self._changed[entry] = replace(earlier, facts=last.facts)
        return unusual

    def _expected_length(self, entry: str, counting: dict[str, LastDelta]) -> float:
        """Returns the length of the client's earlier delta, or else the usual one of the others."""
        if entry in self._before:
            return self._before[entry].facts.length
        others = islice((last.facts for name, last in counting.items() if name != entry), _PEERS)
        peers = [(other.length, other.examples) for other in others]
        expected = STRAIGHT_LINE.expected(peers, counting[entry].facts.examples)
        return math.inf if expected is None else expected

    def _with_examples(self) -> dict[str, LastDelta]:
        entries = sorted((self._before | self._changed).items())
        return {entry: last for entry, last in entries if last.facts.examples}

    def _value_shares(self) -> Terms:
        """Returns the terms for the values that are not trained."""
        known = [last for last in self._counting.values() if last.tensors]
        terms = [(last.facts.examples * self._freshness(last), last.tensors) for last in known]
        total = math.fsum(weight for weight, _ in terms)
        shares = [(weight / total, tensors) for weight, tensors in terms if weight]
        return shares or [(1.0, self._model)]

    def _freshness(self, last: LastDelta) -> float:
        """Returns how far a client's running statistics still hold, from 0 to 1. They describe the
        weights along its training, and are wrong for a model that has gone further than that.
        """
        way = self._round.start - last.base
        if not (gone := dot(way, way)):
            return 1.0
        trained = last.facts.length * last.facts.length
        ratio = gone / trained if trained else math.inf
        squared = ratio * ratio  # pow() may round differently on another machine
        return 1 / (1 + squared * squared)


def _sum(terms: Iterable[tuple[float, Tensors]], key: str, part: slice) -> Sum:
    """For one tensor, returns a slice of the terms' sum."""
    total = np.zeros(part.stop - part.start)
    rows: list[tuple[float, Array]] = [(w, tensors[key].reshape(-1)[part]) for w, tensors in terms]
    add_all_scaled(total, rows)
    release_pages(row for _, row in rows)
    return total
