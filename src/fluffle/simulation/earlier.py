"""Continues from checkpoints of earlier releases."""

from typing import Any

from fluffle.aggregator.coordinator.coordinator import Coordinator
from fluffle.aggregator.coordinator.turn import Turn
from fluffle.aggregator.strategies.methods.balanced.earlier import state_after
from fluffle.schemas import GlobalModel
from fluffle.simulation.checkpoint_state import restore_state


def convert_waits(coordinator: Coordinator, stored: dict[str, Any]) -> None:
    """Before 0.6.0, checkpoints had a collection of clients for each state, and only one timer.

    stored: the coordinator's stored state, which is put back after this call.
    """
    turns = stored["turns"]
    if "roster" in turns:
        return
    stored["_timers"]["decide_at"] = stored["_timers"]["deadline"]
    roster = coordinator.roster
    for turn, _ in turns["open"].values():
        client = roster.move(turn.client, "ask")
        client.turn = turn
        client.began = turn.version
    for name, until in turns.get("_trains_until", {}).items():
        coordinator.on_work(name, until)
    for name, turn in turns["left_out"].items():
        roster.move(name, "fail").turn = turn
    for name in turns.get("waiting", ()):
        roster.move(name, "pause")


def convert_clients(coordinator: Coordinator, stored: dict[str, Any]) -> None:
    """Before 0.11.0, checkpoints had a dict for each fact about clients, and no record for a turn.

    stored: as for ``convert_waits``.
    """
    turns = stored["turns"]
    if "_states" not in turns:
        return
    turns["open"] = {name: Turn(turn, at, at) for name, (turn, at) in turns["open"].items()}
    stored["has_waited"] = stored.get("pacing", {}).get("has_waited", False)
    roster = coordinator.roster
    from_ledger = roster.clients
    restore_state(roster, turns.pop("roster", {}))
    facts = {
        "kept_state": turns["_states"],
        "trainings": turns.get("trainings"),
        "noisy_count": turns.get("_noisy_counts"),
        "examples": stored.get("pacing", {}).get("_examples"),
    }
    for field, values in facts.items():
        if values is None:
            values = {name: getattr(client, field) for name, client in from_ledger.items()}
        for name, value in values.items():
            setattr(roster.record(name), field, value)
    sizes = [client.examples for client in roster.clients.values() if client.examples]
    roster.sizes = len(sizes), sum(sizes)


def convert_formula(coordinator: Coordinator, parts: dict[str, Any], now: float) -> None:
    """Let a checkpoint of a retired formula begin a round of today's rule with its newest version,
    which may not have been published. Open turns go on.

    parts: the stored state of the run's parts, which is put back after this call.
    """
    stored = parts["leader"]["coordinator"]
    buffer, turns = stored["buffer"], stored["turns"]
    strategy, *_ = coordinator.plugins
    buffer["_state"] = state_after(buffer["_state"], strategy)
    turns["between_rounds"] = {*turns.get("between_rounds", ())} & turns["_in_buffer"]
    stored.pop("rounds", None)
    stored["_timers"]["decide_at"] = now


def newest_model(coordinator: Coordinator, published: GlobalModel) -> GlobalModel:
    """Formula 5 published only the last version of a round."""
    if published.version == coordinator.version:
        return published
    facts = {"version": coordinator.version, "updates": coordinator.updates, "attempt": 0}
    return published.model_copy(update=facts | {"tensors": coordinator.buffer.model})
