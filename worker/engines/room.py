"""How many processes that train fit into this machine's memory and cards."""

from __future__ import annotations

import psutil

from fluffle.base.memory import memory
from fluffle.worker.engines.cards import cards
from fluffle.worker.engines.interface import Engine

#: One process computes while the other prepares its next training. More would only fill the card.
_ON_A_CARD = 2


def room_for_processes(engine: Engine) -> int:
    """Returns for how many more processes like this one the machine has room. Call this function
    when this process has the task's model and data.
    """
    _, free = memory()
    room = free // int(psutil.Process().memory_info().rss)
    if engine.gpu_name() is None:
        return room
    return min(room, room_on_cards())


def room_on_cards() -> int:
    """Returns how many processes may use the cards that this process can use."""
    return _ON_A_CARD * max(1, len(cards().visible))
