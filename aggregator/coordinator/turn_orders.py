"""Decides what each new turn carries: the strategy's order, and the client's LoRA rank."""

from collections.abc import Callable
from functools import cache, partial

from fluffle.aggregator.coordinator.lora_ranks import ranked_turns
from fluffle.aggregator.coordinator.turns import Turns
from fluffle.aggregator.strategies.base import State, model_of
from fluffle.aggregator.strategies.extras import Order
from fluffle.schemas import Assignment, Experiment, Tensors, UserError
from fluffle.schemas.consistency.submodels import submodel_conflict
from fluffle.schemas.submodel import encode_submodel


def ordered_turns(
    experiment: Experiment,
    for_client: Callable[[State, str], Order | None] | None,
    state: State,
    turns: Turns,
    version: int,
    now: float,
) -> list[Assignment]:
    """Issue turns, each with its order and rank. ``turns`` remembers them without these."""
    if for_client is None:
        return with_orders(turns.issue(version, now), None, experiment, state)
    order_for = cache(partial(for_client, state))
    issued = turns.issue(version, now, must_wait=lambda client: order_for(client) is None)
    return with_orders(issued, order_for, experiment, state)


def ordered_retries(
    experiment: Experiment,
    for_client: Callable[[State, str], Order | None] | None,
    state: State,
    turns: Turns,
    retries: list[Assignment],
) -> list[Assignment]:
    """Returns open turns with their new orders. If a client must now wait, its turn ends."""
    order_for = for_client and cache(partial(for_client, state))
    for turn in retries:
        if order_for and not turn.exact_version and order_for(turn.client) is None:
            turns.close(turn.assignment_id)
    retries = [turn for turn in retries if turn.assignment_id in turns.open]
    return with_orders(retries, order_for, experiment, state)


def with_orders(
    turns: list[Assignment],
    order_for: Callable[[str], Order | None] | None,
    experiment: Experiment,
    state: State,
) -> list[Assignment]:
    """Returns the turns with what the strategy and the experiment say."""
    model = model_of(state)
    if order_for is not None:
        turns = [_with_order(turn, order_for(turn.client), experiment, model) for turn in turns]
    ranks = experiment.participation.lora_ranks
    return ranked_turns(turns, ranks, model) if ranks else turns


def _with_order(
    turn: Assignment, order: Order | None, experiment: Experiment, model: Tensors
) -> Assignment:
    if order is None:
        raise UserError(
            f"The strategy's for_client returned None for client {turn.client}, but a client of a "
            "cohort cannot wait. Return fluffle.Order(), or set participation.mode = 'concurrent'."
        )
    tensors = {**(order.weights or {}), **order.send} or None
    own: dict[str, object] = {"tensors": tensors, "steps": order.steps, "epochs": order.epochs}
    if order.submodel is not None:
        said = f"The method for_client of {experiment.aggregation.strategy} returned"
        if setting := _against_own_submodels(experiment):
            raise UserError(f"{said} a submodel, which does not work with {setting}. Remove it.")
        own["packed_submodel"] = encode_submodel(order.submodel, model, said)
    return turn.model_copy(update=own)


def _against_own_submodels(experiment: Experiment) -> str | None:
    if experiment.participation.lora_ranks:
        return "participation.lora_ranks, which also chooses submodels"
    return submodel_conflict(experiment)
