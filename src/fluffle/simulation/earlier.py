"""Continues from checkpoints of releases before 0.6.0."""

from __future__ import annotations

from typing import Any

from fluffle.aggregator.coordinator.coordinator import Coordinator


def convert_waits(coordinator: Coordinator, stored: dict[str, Any]) -> None:
    """These checkpoints have a collection of clients for each state, and one timer for all waits.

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
