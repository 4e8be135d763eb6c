"""A round's mean delta from its weighted sum alone, which is all that masks and noise leave::

    mean = sum_i n_i a_i Delta_i / max(sum_i n_i, N)

a_i is the part of a late delta that is still ahead. N is the examples of a usual round. Without it,
a round that happens to have only small clients would move the model as far as one with a large
client, and the small ones would count more than their examples.
"""

from collections.abc import Sequence
from dataclasses import replace

from fluffle.aggregator.strategies.arithmetic.state_operations import (
    add_all_to_buffer,
    buffered,
    note_stalenesses,
    stalenesses_of,
    sum_of,
    sums_of,
)
from fluffle.aggregator.strategies.arithmetic.trajectory import part_ahead, sample
from fluffle.aggregator.strategies.base import State, model_of
from fluffle.aggregator.strategies.methods.balanced.round_step import Mean, Round
from fluffle.schemas import ClientUpdate


def add_to_sum(
    state: State, updates: Sequence[tuple[ClientUpdate, int]], by_examples: bool
) -> State:
    """Add updates, each with its staleness, to the buffer."""
    names = model_of(state).keys()
    freshest = min(stalenesses_of(state), default=None)
    now = None
    rows = []
    for update, staleness in updates:
        if freshest is None or staleness < freshest:
            freshest, now = staleness, None
        ahead = 1.0
        if staleness:
            now = now or Round.of(state, [freshest])
            ahead = part_ahead(sample(update.tensors, names), now.start - now.base_of(staleness))
        weight = update.examples if by_examples else 1.0
        rows.append((weight * ahead, weight, update.tensors))
    note_stalenesses(state, [staleness for _, staleness in updates])
    return add_all_to_buffer(state, rows)


def step_by_sum(state: State, rate: float, share: float) -> State:
    """Returns the state of the next version."""
    stalenesses = stalenesses_of(state)
    now = Round.of(state, stalenesses)
    before = now.numbers
    turnout = before.turnout + buffered(state, "weight")
    weight = now.weight_for((now.lag_of(staleness), 1.0) for staleness in stalenesses)
    divisor = (max(turnout, before.usual_turnout) or 1.0) / weight
    sums = sums_of(state)
    mean = Mean(
        lambda key, part: sum_of(state, key, part) / divisor,
        sample(sums, sums) / divisor,
        trust=weight,
        share=share,
        carried=before.divisor / divisor,
    )
    return now.following(state, mean, rate, replace(before, turnout=turnout, divisor=divisor))
