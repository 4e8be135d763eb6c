"""Has one record for each client. ``TRANSITIONS`` has all changes of a state.

=========== ========================================================================================
free        a pooled client that may get a turn
new         a site of which the run has not heard yet
undecided   the same in the first round among sites, until the site joins or says no
asked       has a turn, or is a site to which the newest version was sent
working     is known to be at work
paused      gets no work until a version is published
failed      has failed in this version
unable      a site that cannot train at present, or has never been able to
declined    a site that has told this leader that it trains no more, unless its people decide anew
finished    has sent all updates that ``dp_sgd.trainings`` allows. This state never changes
left        a site that has said that it stops
silent      a site that has not been heard in time
hung        is alive, but has made no progress for too long (``hang_detection``)
quarantined a pooled client whose turn has ended while it hung. Another turn could hang another
            slot, so it gets none while its training is still reported
=========== ========================================================================================
"""

from collections import ChainMap
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from math import fsum, inf
from typing import Literal, get_args

from fluffle.base.checkpoint_fields import saved_fields
from fluffle.schemas import Assignment
from fluffle.schemas.study.proposals import Refusal

State = Literal[
    "free", "new", "undecided", "asked", "working", "paused", "failed", "unable", "left", "silent",
    "hung", "quarantined", "declined", "finished",
]  # fmt: skip
Event = Literal[
    "list", "invite", "ask", "work", "hang", "time out", "finish", "drop", "pause", "fail",
    "give up", "decline", "leave", "release", "reconsider", "reach limit",
]  # fmt: skip


def _from_all(to: State, but: tuple[State, ...] = ()) -> dict[State, State]:
    return {state: to for state in get_args(State) if state not in (*but, "finished")}


#: For each event: the states that it changes, each with the next state.
TRANSITIONS: Mapping[Event, Mapping[State, State]] = {
    "list": {"free": "new", "undecided": "new"},
    "invite": {"free": "undecided"},
    "ask": {"free": "asked", "quarantined": "asked"},
    "work": _from_all("working", but=("free", "paused", "quarantined", "declined")),
    "hang": _from_all("hung", but=("free", "paused", "quarantined", "declined")),
    "time out": {"new": "silent", "asked": "silent", "working": "silent"},
    "finish": _from_all("free"),
    "drop": _from_all("free") | {"hung": "quarantined"},
    "pause": {"free": "paused"},
    # A site whose people have not decided yet reports this as a failure.
    "fail": _from_all("failed", but=("undecided", "paused", "unable", "declined"))
    | {"left": "unable"},
    "give up": _from_all("unable", but=("undecided", "declined")),
    "decline": _from_all("declined"),
    "reconsider": {"declined": "unable"},
    "reach limit": _from_all("finished"),
    "leave": _from_all("left", but=("unable", "declined")) | {"failed": "unable"},
    "release": {"paused": "free", "failed": "free"},
}
#: A pooled client is in one of these states exactly while it has an open turn.
WITH_TURN: Collection[State] = ("asked", "working", "hung")


@dataclass(slots=True)
class Client:
    """All that the coordinator knows about a pooled client or a site."""

    # ---- its state
    state: State = "free"
    #: The wait for the client ends at this time, unless it is heard again.
    until: float = -inf
    #: The wait ends at this time even if the client is heard, unless it makes progress.
    limit: float = -inf
    #: The newest version at the time when its present work began, or when it has left or declined.
    began: int = 0
    #: Why a site has last declined.
    refusal: Refusal | None = None
    #: The turn of a pooled client.
    turn: Assignment | None = None

    # ---- what outlasts a state
    #: When it was last asked for an update, and how long its last answer has taken.
    asked_at: float = -inf
    took_s: float | None = None
    #: How many examples it trains on; 0 if that is unknown.
    examples: int = 0
    #: The updates that it has sent, if ``dp_sgd.trainings`` limits them.
    trainings: int = 0
    #: Its turns repeat this count, because any worker may get them, and a new one costs epsilon.
    noisy_count: int | None = None
    #: The name of what it keeps between trainings, after its last counted update.
    kept_state: str = ""

    def has_history(self) -> bool:
        """Returns whether the record is still needed when the client is free."""
        return bool(self.took_s is not None or self.examples or self.trainings or self.kept_state)


class Roster:
    """The clients' records. ``name in roster`` says whether a client is not free."""

    SAVED = saved_fields("_of_state", "sizes", _clients="clients")

    def __init__(self) -> None:
        #: A run may have millions of clients, so a free one without a history has no record.
        self.clients: dict[str, Client] = {}
        #: How many clients have a known number of examples, and the sum of these numbers.
        self.sizes = 0, 0
        self._of_state: dict[State, dict[str, Client]] = {}

    def __contains__(self, name: object) -> bool:
        return name in self.clients and self.clients[name].state != "free"

    def __getitem__(self, name: str) -> Client:
        return self.clients.get(name) or Client()

    def record(self, name: str) -> Client:
        """Returns the client's record, for a caller that adds to its history."""
        return self.clients.setdefault(name, self[name])

    def note_examples(self, name: str, examples: int) -> None:
        """Note how many examples a client trains on."""
        client = self.record(name)
        known, total = self.sizes
        known += bool(examples) - bool(client.examples)
        self.sizes = known, total + examples - client.examples
        client.examples = examples

    @property
    def usual_examples(self) -> float:
        """The mean of the known numbers of examples."""
        known, total = self.sizes
        return total / known if known else 1.0

    def examples(self, names: Iterable[str]) -> float:
        """Returns how many examples these clients have. An unknown one counts as a usual one."""
        usual = self.usual_examples
        return fsum([self[name].examples or usual for name in names])

    def among(self, state: State) -> Mapping[str, Client]:
        """Returns the clients in this state. The result follows later changes."""
        return self._group(state)

    def among_any(self, *states: State) -> Mapping[str, Client]:
        """As ``among``, for several states."""
        return ChainMap(*map(self._group, states))

    def move(self, name: str, event: Event) -> Client:
        """Apply an event to a client's state. Returns the client."""
        client = self[name]
        after = TRANSITIONS[event].get(client.state, client.state)
        if after == client.state:
            return client
        self._group(client.state).pop(name, None)
        client.state = after
        if after != "free":
            self.clients[name] = self._group(after)[name] = client
        elif client.has_history():
            client.until = client.limit = -inf
            client.began, client.refusal, client.turn = 0, None, None
        else:
            del self.clients[name]
        return client

    def at_work(self, now: float) -> dict[str, Client]:
        """Returns the clients that are known to be at work, or have just begun."""
        groups = self._group("asked"), self._group("working")
        return {name: one for group in groups for name, one in group.items() if one.until > now}

    def _group(self, state: State) -> dict[str, Client]:
        return self._of_state.setdefault(state, {})  # an older checkpoint lacks the newer states
