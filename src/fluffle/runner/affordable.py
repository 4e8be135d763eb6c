"""How many processes a run starts if the user has not chosen the number of slots."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import psutil

from fluffle.base.memory import memory
from fluffle.runner.placement import Placement
from fluffle.schemas import Experiment, Plan
from fluffle.worker.engines.cards import cards
from fluffle.worker.engines.interface import Engine
from fluffle.worker.engines.registry import engine_for

#: One process computes while the other prepares its next training. More would only fill the card.
_ON_A_CARD = 2


def affordable(placement: Placement, experiment: Experiment, code: Path, clock: str) -> Placement:
    """Returns the placement with no more processes for its slots than fit into memory and cards.

    Call this function after the checks, when this process is as large as the others will be.
    """
    engine = engine_for(Plan.of(experiment, "delta", code=code))
    if not engine.needs_own_process or (clock == "virtual" and placement.workers):
        return placement
    room = _room(engine)
    if placement.workers:
        room = room // placement.workers - 1  # each worker is a process, too
    most = max(1, min(placement.slots, room))
    if clock == "virtual" or placement.workers:
        return replace(placement, slots=most)
    # The slots stay, because simulated devices wait in them.
    return replace(placement, processes=min(most, experiment.concurrency))


def _room(engine: Engine) -> int:
    """Returns for how many more processes like this one the machine has room."""
    _, free = memory()
    room = free // int(psutil.Process().memory_info().rss)
    if engine.gpu_name() is None:
        return room
    return min(room, _ON_A_CARD * max(1, len(cards().visible)))
