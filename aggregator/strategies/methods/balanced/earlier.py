"""Continues a run that has begun with one of the formulas 1 to 6, from its newest model."""

from fluffle.aggregator.strategies.arithmetic.state_operations import (
    add_all_to_buffer,
    note_stalenesses,
)
from fluffle.aggregator.strategies.base import State, Strategy, model_of
from fluffle.aggregator.strategies.methods.balanced.cache_entries import NEW, new_deltas
from fluffle.aggregator.strategies.methods.balanced.delta_cache import CAPACITY
from fluffle.aggregator.strategies.methods.balanced.strategy import has_delta_cache
from fluffle.schemas import Experiment
from fluffle.schemas.tables.aggregation import DEFAULT, FORMULA, WHOLE_ROUNDS

#: What means the same in all formulas.
_KEPT = ("buffer/", "server/plateau")


def retired_formula(experiment: Experiment) -> int | None:
    """Returns the formula of a stored experiment, if this release no longer has it."""
    table = experiment.aggregation
    formula = getattr(table, "formula", FORMULA)
    return formula if table.strategy == DEFAULT and formula != FORMULA else None


def with_formula(
    experiment: Experiment, formula: int = FORMULA, running_statistics: str | None = None
) -> Experiment:
    """Returns the experiment with these keys, if its strategy is balanced."""
    if experiment.aggregation.strategy != DEFAULT:
        return experiment
    keys = {"formula": formula, "running_statistics": running_statistics}
    table = experiment.aggregation.model_copy(update=keys)
    return experiment.model_copy(update={"aggregation": table})


def without_retired(experiment: Experiment) -> Experiment:
    """Returns the experiment with today's formula. It keeps the number of trainings for which its
    noise was chosen, although the default of this number follows the formula.
    """
    if (formula := retired_formula(experiment)) is None:
        return experiment
    if formula < WHOLE_ROUNDS:
        experiment = experiment.model_copy(update={"dp_sgd": experiment.planned_dp_sgd})
    return with_formula(experiment)


def state_after(retired: State, strategy: Strategy) -> State:
    """Returns the strategy's first state for the model of a retired one, with its open buffer."""
    state = strategy.init(model_of(retired))
    state |= {key: array for key, array in retired.items() if key.startswith(_KEPT)}
    if "buffer/weight" in state:  # a sum cannot be split into its clients' deltas
        state.pop(CAPACITY, None)
    if has_delta_cache(state):
        return state
    deltas = new_deltas(state).values()
    state = {key: array for key, array in state.items() if not key.startswith(NEW)}
    for one in deltas:
        note_stalenesses(state, [round(one.staleness)])
        state = add_all_to_buffer(state, [(one.examples, one.examples, one.tensors)])
    return state
