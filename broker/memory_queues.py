"""Queues in memory that behave like RabbitMQ's: a work queue with redelivery, and a queue that
keeps only the newest model.

The queues have no locks of their own, because the embedded broker's condition protects their data.
"""

import itertools
import math
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field

from fluffle.broker.transport import Delivery, Envelope
from fluffle.schemas.messages import model_order

Order = tuple[int, int, int, int]
#: The largest number that messages allow in the ``order`` of a model.
_HIGHEST = 2**53


class NewestModelQueue:
    """Keeps the model with the highest ``order``. Messages without an ``order`` are ignored."""

    def __init__(self) -> None:
        self.envelope: Envelope | None = None
        self.order: Order | None = None

    def offer(self, envelope: Envelope) -> bool:
        """Add a model; returns whether it is newer than all earlier ones."""
        try:
            offered = model_order(envelope.headers)
        except KeyError, TypeError, ValueError:
            return False
        if any(not 0 <= part <= _HIGHEST for part in offered):
            return False
        if self.order is not None and offered <= self.order:
            return False
        self.envelope = envelope
        self.order = offered
        return True

    def forget(self, envelope: Envelope) -> None:
        """Forget the newest model, because its message was not valid. After this, the next model
        that arrives counts as new, even if its order is lower.
        """
        if self.envelope is envelope:
            self.envelope = self.order = None

    def above(self, newer_than: Order | None) -> Envelope | None:
        """Returns the newest model if its order is higher than ``newer_than``; otherwise None."""
        if self.order is None or (newer_than is not None and self.order <= newer_than):
            return None
        return self.envelope


@dataclass
class _Entry:
    envelope: Envelope
    bulk: int
    expires: float = math.inf
    delivery_count: int = 0


@dataclass
class WorkQueue:
    """A queue in memory that delivers a message again until a receiver acks it.

    When a receiver disconnects, its unacked messages return to the front of the queue, and their
    ``delivery_count`` grows by one. If this count exceeds ``delivery_limit``, the message is passed
    to ``dead`` instead. An expired message is dropped at the moment when it would be delivered.
    While a receiver has a message, the message does not expire.
    """

    clock: Callable[[], float]
    delivery_limit: int
    dead: Callable[[Envelope], None] = lambda envelope: None
    #: The total size in bytes of the waiting messages that have tensors.
    ready_bytes: int = 0
    _ready: deque[_Entry] = field(default_factory=deque)
    _held: dict[object, dict[object, _Entry]] = field(default_factory=dict)
    _receipts: itertools.count[int] = field(default_factory=itertools.count)

    def put(self, envelope: Envelope, expires_s: float = math.inf) -> None:
        """Append a message, which expires after ``expires_s``."""
        bulk = envelope.bulk
        self._ready.append(_Entry(envelope, bulk, self.clock() + expires_s))
        self.ready_bytes += bulk

    def __bool__(self) -> bool:
        """Whether a message waits. A message that has expired may still count."""
        return bool(self._ready)

    def take(self, holder: object) -> Delivery | None:
        """Deliver the next message to this receiver; returns None if there is no message."""
        self._drop_expired()
        if not self._ready:
            return None
        entry = self._ready.popleft()
        self.ready_bytes -= entry.bulk
        receipt = next(self._receipts)
        self._held.setdefault(holder, {})[receipt] = entry
        return Delivery(entry.envelope, entry.delivery_count, receipt)

    def ack(self, holder: object, delivery: Delivery) -> bool:
        """Remove a message for good. Returns False if this receiver does not have the message."""
        return self._held.get(holder, {}).pop(delivery.receipt, None) is not None

    def holds(self, holder: object, receipt: object) -> bool:
        """Returns whether this receiver can still ack the message."""
        return receipt in self._held.get(holder, ())

    def give_back(self, holder: object) -> None:
        """Return this receiver's unacked messages to the front of the queue, in their old order."""
        for entry in reversed(self._held.pop(holder, {}).values()):
            entry.delivery_count += 1
            if entry.delivery_count > self.delivery_limit:
                self.dead(entry.envelope)
            else:
                self._ready.appendleft(entry)
                self.ready_bytes += entry.bulk

    def purge(self) -> int:
        """Remove all waiting messages; returns their number."""
        self._drop_expired()
        purged = len(self._ready)
        self._ready.clear()
        self.ready_bytes = 0
        return purged

    def ready(self) -> int:
        """Returns the number of waiting messages."""
        self._drop_expired()
        return len(self._ready)

    def unacked(self, holder: object = None) -> int:
        """Returns the number of unacked messages of this receiver; None means all receivers."""
        if holder is not None:
            return len(self._held.get(holder, ()))
        return sum(len(entries) for entries in self._held.values())

    def _drop_expired(self) -> None:
        now = self.clock()
        while self._ready and self._ready[0].expires <= now:
            self.ready_bytes -= self._ready.popleft().bulk
