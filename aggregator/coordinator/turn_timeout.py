"""Decides how long the aggregator waits for the answer to a turn. After this time, the turn counts
as a dropout.

The key ``participation.assignment_deadline_s`` sets this time. Without this key, the time is
computed from the durations of answered turns::

    until ENOUGH turns were answered:  LONGEST_TURN_S
    then:  FACTOR * the longest duration of the last WINDOW turns,
           but at least MIN_S and at most LONGEST_TURN_S

A duration begins when the turn is issued, and ends when its update arrives. So it includes the wait
for a free slot.

A new value also applies to turns that are already open. So a fast run does not wait long for its
first turns. Late answers are measured, too, so slow clients increase the value. The value is not
stored. So after a restart, the value is LONGEST_TURN_S again.
"""

from collections import deque

from fluffle.base.checkpoint_fields import saved_fields
from fluffle.schemas.tables.participation import LONGEST_TURN_S

MIN_S = 10.0
ENOUGH = 5
WINDOW = 100
FACTOR = 3.0
#: The number of dropouts that the aggregator remembers, because their updates or failures may
#: still arrive.
MAX_DROPOUTS = 4096


class TurnTimeout:
    """Uses the durations of recent turns to decide how long the aggregator waits for the answer
    to a turn.
    """

    SAVED = saved_fields("seconds", "_issued", "_took", "_longest")

    def __init__(self, said: float | None, in_flight: int) -> None:
        """said: the deadline in the experiment file, in seconds, or None if the file sets no
        deadline. in_flight: the largest number of open turns.
        """
        self._said = said
        self._most = in_flight + MAX_DROPOUTS
        self._issued: dict[str, float] = {}
        self._took: deque[float] = deque(maxlen=WINDOW)
        self._longest = 0.0
        #: The time in seconds after which a turn without an answer is a dropout.
        self.seconds = LONGEST_TURN_S if said is None else said

    def issued(self, assignment_id: str, now: float) -> None:
        """Record the time when a turn was issued. If the turn is issued again, its duration is
        still measured from the first issue.
        """
        if self._said is None:
            self._issued.setdefault(assignment_id, now)
            if len(self._issued) > self._most:
                del self._issued[next(iter(self._issued))]

    def answered(self, assignment_id: str, now: float) -> None:
        """Record how long a turn took until its first update arrived, even if this update was too
        late.
        """
        began = self._issued.pop(assignment_id, None)
        if began is None:
            return
        took = self._took
        longest_leaves = len(took) == WINDOW and took[0] == self._longest
        took.append(now - began)
        self._longest = max(took) if longest_leaves else max(self._longest, took[-1])
        if len(took) >= ENOUGH:
            self.seconds = min(LONGEST_TURN_S, max(MIN_S, FACTOR * self._longest))
