"""A round's mean delta from its weighted sum alone, which is all that masks and noise leave::

    mean = sum_i n_i Delta_i / max(sum_i n_i, N)

N is the examples of a usual round. Without it, a round that happens to have only small clients
would move the model as far as one with a large client, and the small ones would count more than
their examples.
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
from fluffle.aggregator.strategies.arithmetic.trajectory import sample
from fluffle.aggregator.strategies.base import State
from fluffle.aggregator.strategies.methods.balanced.round_step import Mean, Round, damping
from fluffle.schemas import ClientUpdate


def add_to_sum(
    state: State, updates: Sequence[tuple[ClientUpdate, int]], by_examples: bool
) -> State:
    """Add updates, each with its staleness, to the buffer."""
    weights = [update.examples if by_examples else 1.0 for update, _ in updates]
    rows = [(n, n, update.tensors) for n, (update, _) in zip(weights, updates, strict=True)]
    note_stalenesses(state, [staleness for _, staleness in updates])
    return add_all_to_buffer(state, rows)


def step_by_sum(state: State, rate: float) -> State:
    """Returns the state of the next version."""
    stalenesses = stalenesses_of(state)
    now = Round.of(state, stalenesses)
    before = now.numbers
    turnout = before.turnout + buffered(state, "weight")
    weight = damping((now.lag_of(staleness), 1.0) for staleness in stalenesses)
    divisor = (max(turnout, before.usual_turnout) or 1.0) / weight
    sums = sums_of(state)
    mean = Mean(
        lambda key, part: sum_of(state, key, part) / divisor,
        sample(sums, sums) / divisor,
        carried=before.divisor / divisor,
    )
    return now.following(state, mean, rate, replace(before, turnout=turnout, divisor=divisor))
