"""An open turn, and what the leader does about it on real workers.

The broker does not tell who holds a turn, and workers report only trainings that take seconds. So a
turn is either *reported*, or *unseen*: in the queue, in a short training, or lost. Its time counts
only from the last moment at which it may have waited for a worker.
"""

from dataclasses import dataclass, field
from math import inf
from typing import ClassVar, Literal, NamedTuple

from fluffle.aggregator.coordinator.turn_durations import beats
from fluffle.base.checkpoint_fields import Saved, saved_fields
from fluffle.schemas import Assignment
from fluffle.schemas.hang_timeout import FIRST_REPORT_S

#: A turn may take this multiple of its usual time, but at least so many seconds more.
_FACTOR = 2.0
_MARGIN_S = 3.0
#: If an idle worker has not reported a turn after this time, in seconds, nobody trains it.
_UNSEEN_S = FIRST_REPORT_S + 2.0
#: The most speculative attempts of a turn, and the most retries. Vanished machines may swallow
#: some.
MAX_RETRIES = 4

#: speculate: another worker gets the turn too. retry: it is lost, so any worker gets it again.
#: abandon: nobody waits for it, and it becomes a dropout at its timeout.
Step = Literal["wait", "speculate", "retry", "abandon"]


@dataclass(slots=True)
class Attempt:
    """A training that a worker reports."""

    began_at: float
    heard_at: float


@dataclass(slots=True)
class Turn:
    """A turn that was issued, and has no answer yet."""

    SAVED: ClassVar[Saved] = saved_fields("assignment", "issued_at", "timed_from")

    assignment: Assignment
    issued_at: float
    #: Its timeout counts from this time.
    timed_from: float

    # ---- only on real workers
    #: When it has last entered the queue, and its place among all that have.
    sent_at: float = -inf
    place: int = 0
    #: The last time at which it may have waited for a worker.
    waited_at: float = -inf
    is_unseen: bool = True
    is_requeued: bool = False
    #: Whether it was lost before, or workers have died on its client.
    is_doubtful: bool = False
    attempts: dict[str, Attempt] = field(default_factory=dict)
    failed_on: set[str] = field(default_factory=set)
    #: How often new turns have waited for this one.
    precedences: int = 0
    speculations: int = 0
    retries: int = 0
    is_abandoned: bool = False
    #: How many examples its client has; 0 if no worker has said so.
    examples: int = 0

    @property
    def id(self) -> str:
        """The id of the turn, and of its update."""
        return self.assignment.assignment_id

    @property
    def client(self) -> str:
        """Who trains."""
        return self.assignment.client

    @property
    def slots(self) -> int:
        """How many slots the turn occupies or waits for."""
        return len(self.attempts) + self.is_unseen


class Circumstances(NamedTuple):
    """All that the next step of a turn depends on, besides the turn and the time."""

    is_hung: bool
    trusts_reports: bool
    #: An unseen turn is lost after so many seconds outside the queue.
    lost_s: float
    may_retry: bool
    may_speculate: bool
    #: Since when the workers have had a slot for every turn, and whether they have a spare one.
    has_slots_since: float
    has_spare_slot: bool
    #: The turn's time on its own worker, and on the fastest that is idle.
    usual_s: float
    rival_s: float


def next_step(turn: Turn, known: Circumstances, now: float) -> Step:
    """Returns what becomes of this turn now."""
    if known.is_hung:  # a client whose own code hangs must not occupy one slot after another
        return "abandon"
    if known.may_speculate and turn.speculations < MAX_RETRIES and _is_slow(turn, known, now):
        return "speculate"
    lost_at = max(turn.sent_at, turn.waited_at) + known.lost_s * 2**turn.retries
    if now < lost_at or (turn.attempts and known.trusts_reports):
        return "wait"
    return "retry" if known.may_retry and turn.retries < MAX_RETRIES else "abandon"


def _is_slow(turn: Turn, known: Circumstances, now: float) -> bool:
    if not turn.slots:  # its worker is gone
        return True
    if len(turn.attempts) > 1:
        return False
    allowed_s = max(_FACTOR * known.usual_s, known.usual_s + _MARGIN_S)
    if turn.is_unseen:
        since = max(turn.sent_at, turn.waited_at, known.has_slots_since)
        return now >= since + min(_UNSEEN_S, allowed_s)
    age_s = now - max(attempt.began_at for attempt in turn.attempts.values())
    would_win = beats(known.rival_s, known.usual_s - age_s)
    return known.has_spare_slot and (age_s >= allowed_s or would_win)
