"""If the broker delivers a turn again, the worker trains this turn only once.

A broker takes back an unacked turn if its training lasts longer than ``consumer_timeout``, or if
the connection is lost. After the turn was taken back, the slot can no longer ack it with the old
receipt. A turn is identified by its id and its leader's epoch, and has these states:

    unknown    -- arrives --------------------> under way
    under way  -- arrives again --------------> under way; the new receipt is kept beside the first
    under way  -- issued again while its -----> under way; afterwards it is trained again, because
                  answer is being sent          this may be the leader's reply to a failure
    under way  -- its answer is confirmed ----> answered; all receipts are acked
    under way  -- ends without an answer -----> unknown; all receipts are acked, or none if the
                                                slot does not ack the turn
    answered   -- delivered again ------------> answered; acked at once
    answered   -- issued again ---------------> under way: the leader did not get the answer (it may
                                                be dead-lettered), so the turn is trained again

Receipts of a lost connection are void, and acking them does nothing (``fluffle.broker.transport``).
Only this process knows which turns it has answered. Another worker may train the same turn again,
and the ledger counts only one of the answers.
"""

import threading
from collections import deque

from fluffle.broker import Delivery
from fluffle.schemas import Assignment

#: The number of answered turns that a worker remembers.
_REMEMBERED = 10_000

_Key = tuple[str, int]


class RedeliveredTurns:
    """Remembers which turns a worker is training or has finished. So a turn that the broker
    delivers again is not trained twice. Thread-safe.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._under_way: dict[_Key, list[Delivery]] = {}
        #: The turns whose answer is being sent, each with the deliveries that issue it again.
        self._leaving: dict[_Key, list[Delivery]] = {}
        #: Such deliveries whose earlier turn has ended. Slots take these first.
        self._again: deque[Delivery] = deque()
        self._answered: deque[_Key] = deque(maxlen=_REMEMBERED)

    def begin(self, assignment: Assignment, delivery: Delivery) -> list[Delivery] | None:
        """Returns None if the slot should train this turn. If the turn was delivered before, the
        slot must not train it, and the function returns the deliveries that the slot must ack now.

        If another slot is training the turn, that slot acks the deliveries, and the result is
        empty.
        """
        key = _key(assignment)
        came_back = delivery.delivery_count > 0
        with self._lock:
            if key in self._under_way:
                is_new = key in self._leaving and not came_back
                (self._leaving if is_new else self._under_way)[key].append(delivery)
                return []
            if came_back and key in self._answered:
                return [delivery]
            self._under_way[key] = [delivery]
            return None

    def has_tried(self, assignment: Assignment) -> bool:
        """Returns whether this worker trains the turn, or has answered it."""
        key = _key(assignment)
        with self._lock:
            return key in self._under_way or key in self._answered

    def answering(self, assignment: Assignment) -> None:
        """Record that the slot now sends the answer to this turn."""
        with self._lock:
            self._leaving.setdefault(_key(assignment), [])

    def issued_again(self) -> Delivery | None:
        """Returns a turn that had to wait for its own earlier answer; None if there is none."""
        with self._lock:
            return self._again.popleft() if self._again else None

    def end(self, assignment: Assignment, answered: bool) -> list[Delivery]:
        """End a turn that a slot has finished. Returns all deliveries of this turn, which the slot
        must ack.

        answered: whether the broker has confirmed the turn's answer.
        """
        key = _key(assignment)
        with self._lock:
            if answered:
                self._answered.append(key)
            self._again += self._leaving.pop(key, [])
            return self._under_way.pop(key, [])


def _key(assignment: Assignment) -> _Key:
    return assignment.assignment_id, assignment.run.epoch
