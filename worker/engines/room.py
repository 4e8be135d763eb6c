"""How many processes that train fit into this machine's memory and cards."""

from __future__ import annotations

import psutil

from fluffle.base.memory import memory
from fluffle.worker.engines.cards import cards
from fluffle.worker.engines.interface import Engine

#: One process computes while the other prepares its next training. More would only fill the card.
_ON_A_CARD = 2


def room_for_processes(engine: Engine, evaluates_here: bool = False) -> int:
    """Returns for how many more processes like this one the machine has room. Call this function
    when this process has tried the task.

    evaluates_here: whether this process may need a model of its own on a card.
    """
    model = engine.free_models()
    _, free = memory()
    # The host keeps a model's frozen weights even if a card has them. This process may need one.
    room = max(0, free - model) // (int(psutil.Process().memory_info().rss) + model)
    if engine.gpu_name() is None:
        return room
    return min(room, room_on_cards(engine.trainings_on_a_card(), evaluates_here))


def room_on_cards(trainings: int | None = None, evaluates_here: bool = False) -> int:
    """Returns how many processes may use the cards that this process can use.

    trainings: how many fit into the memory of one card. None: unknown.
    """
    count = max(1, len(cards().visible))
    if trainings is None:
        return _ON_A_CARD * count
    # The processes spread evenly, so the card that has this process's model limits all.
    return count * max(0, min(_ON_A_CARD, trainings - evaluates_here))
