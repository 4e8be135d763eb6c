"""The turns that are in flight in a simulation."""

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any

from fluffle.schemas import (
    Assignment,
    GlobalModel,
    Message,
)
from fluffle.simulation.bundles import Bundle
from fluffle.simulation.jobs import TurnStart
from fluffle.simulation.trainings import PendingTraining
from fluffle.worker.services.turn import (
    Actions,
)
from fluffle.worker.services.turn_answers import (
    payload_bytes,
)


@dataclass(slots=True)
class InFlight:
    """A client that has a turn, and the virtual time that this turn has reached."""

    assignment: Assignment
    #: The time that the turn has reached, which may be later than the virtual clock.
    at: float
    #: How many times the client's device has lost this turn before.
    lost_before: int
    #: Whether any virtual time has passed in the turn since its last event.
    waited: bool = False
    #: The time when the client's device started the turn, and the turn's outcome. None before the
    #: start.
    begun: TurnStart | None = None
    answered: bool = False
    #: What the turn's actions have received so far. Empty when they have ended.
    replies: list[Any] = field(default_factory=list)
    actions: Actions = field(init=False)
    running: Running | None = field(init=False, default=None)

    def wait(self, seconds: float) -> None:
        """Make the turn longer by this virtual time."""
        self.at += seconds
        self.waited = True


@dataclass(frozen=True, slots=True)
class Running:
    """A training that runs now, although its result is due at a later virtual time."""

    base: GlobalModel
    #: The number of the event at which the training's result is due.
    event: int
    training: PendingTraining


def bundles_of(subjects: Iterable[object]) -> list[tuple[int, list[InFlight]]]:
    """Returns the turns among these subjects of events that already train together. Each group
    comes with the size that its bundle had, because a result depends on this size.
    """
    groups: dict[Bundle, list[InFlight]] = {}
    for turn in (one for one in subjects if isinstance(one, InFlight)):
        if turn.running and (bundle := turn.running.training.member.bundle):
            groups.setdefault(bundle, []).append(turn)
    return [(bundle.size, turns) for bundle, turns in groups.items()]


def bytes_in_flight(subjects: Iterable[object]) -> int:
    """Returns the size of the models and updates that the turns among these subjects hold."""
    turns = [turn for turn in subjects if isinstance(turn, InFlight)]
    held = {id(one): one for turn in turns for one in (turn.assignment, *turn.replies)}
    return sum(payload_bytes(m.payload or {}) for m in held.values() if isinstance(m, Message))
