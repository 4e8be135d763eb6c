"""The embedded broker: RabbitMQ's behaviour within one process, without a server.

The broker keeps confirmed messages until this process exits. Threads wait on one condition, without
polling. Timeouts are in real time, but the expiry of turns uses the broker's ``clock``, which may
be that of a simulation.
"""

import copy
import dataclasses
import itertools
import secrets
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path

from fluffle.base.sizes import MIB, human_bytes
from fluffle.broker.errors import Closed, LeadershipLost, MessageTooLarge, Recalled
from fluffle.broker.memory_queues import NewestModelQueue, Order, WorkQueue
from fluffle.broker.topology import DELIVERY_LIMIT, EVENTS_MAX_LENGTH, EVENTS_TTL_S
from fluffle.broker.transport import ASK_AGAIN_S, Delivery, Envelope
from fluffle.schemas import GlobalModel
from fluffle.schemas.codec import MAX_BODY_BYTES
from fluffle.schemas.weights.model_differences import DownloadSizes
from fluffle.schemas.weights.rounded_model import is_rounded, saved_bytes

#: The header that identifies a request for a state.
_REPLY_TO = "reply_to"
#: At this interval, in seconds, a worker checks whether it still wants a state.
_LOOK_UP_S = 0.5


class EmbeddedBroker:
    """A broker in memory, which connects the threads of one process."""

    def __init__(
        self,
        clock: Callable[[], float] = time.monotonic,
        *,
        max_updates_bytes: int = 256 * MIB,
        max_rejected_bytes: int = 64 * MIB,
        max_message_bytes: int = MAX_BODY_BYTES,
    ) -> None:
        """clock: returns seconds, for the expiry of turns.
        max_updates_bytes: while more bytes than this are queued, ``submit`` waits.
        max_rejected_bytes: how many bytes of the last rejected messages are kept.
        max_message_bytes: longer messages are refused.
        """
        self.changed = threading.Condition()
        self.models = NewestModelQueue()
        self.download_sizes = DownloadSizes()
        self.assignments = WorkQueue(clock, DELIVERY_LIMIT)
        self.updates = WorkQueue(clock, DELIVERY_LIMIT, self._delivery_limit)
        self.events: deque[tuple[float, Envelope]] = deque(maxlen=EVENTS_MAX_LENGTH)
        self.requests = WorkQueue(clock, DELIVERY_LIMIT)
        self.masks: deque[Envelope] = deque()
        #: For each request for a state that a worker waits for: the answer, when it has come.
        self.states: dict[object, Envelope | None] = {}
        self.workers: set[EmbeddedWorkerPort] = set()
        self.leader: EmbeddedAggregatorPort | None = None
        self.max_updates_bytes = max_updates_bytes
        self._clock = clock
        self._max_rejected_bytes = max_rejected_bytes
        self._max_message_bytes = max_message_bytes
        self._rejected: deque[Envelope] = deque()
        self._rejected_bytes = 0
        self._rejected_count = 0

    def aggregator(self, folder: Path | None = None) -> EmbeddedAggregatorPort:
        """Returns an aggregator's access to the broker. ``folder`` has no effect, because messages
        in memory need no files.
        """
        return EmbeddedAggregatorPort(self)

    def worker(self, worker_id: str, slots: int) -> EmbeddedWorkerPort:
        """Returns a worker's access to the broker. With ``slots`` = 0, the worker takes no
        turns.
        """
        return EmbeddedWorkerPort(self, worker_id, slots)

    def helper(self) -> EmbeddedHelperPort:
        """Returns the port through which the helper of secure aggregation uses the broker."""
        return EmbeddedHelperPort(self)

    def depths(self) -> dict[str, int]:
        """Returns the number of messages in each queue; for ``rejected``, the number of all
        messages that were rejected since the start.
        """
        with self.changed:
            return {
                "updates": self.updates.ready(),
                "unacked": self.updates.unacked(),
                "rejected": self._rejected_count,
                "assignments": self.assignments.ready(),
            }

    def rejected(self) -> list[Envelope]:
        """Returns the stored rejected messages, the oldest first. The header ``reason`` has the
        reason for the rejection.
        """
        with self.changed:
            return list(self._rejected)

    def bury(self, envelope: Envelope, reason: str) -> None:
        """Store a rejected message. The caller must hold the lock ``changed``."""
        headers = {**envelope.headers, "reason": reason}
        self._rejected.append(dataclasses.replace(envelope, headers=headers))
        self._rejected_count += 1
        self._rejected_bytes += envelope.size
        while self._rejected_bytes > self._max_rejected_bytes:
            self._rejected_bytes -= self._rejected.popleft().size

    def soon[T](self, get: Callable[[], T | None], timeout_s: float) -> T | None:
        """Call ``get`` until it returns a result; returns this result, or None after
        ``timeout_s`` (0: call it only once).

        The caller must hold the lock ``changed``.
        """
        return get() if timeout_s <= 0 else self.changed.wait_for(get, timeout_s)

    def put_event(self, envelope: Envelope) -> None:
        """Add an event. If there are too many events, the oldest ones are dropped. The caller
        must hold the lock ``changed``.
        """
        self.events.append((self._clock() + EVENTS_TTL_S, envelope))

    def take_event(self) -> Envelope | None:
        """Returns the oldest event that has not expired. The caller must hold the lock
        ``changed``.
        """
        while self.events:
            expires, envelope = self.events.popleft()
            if expires > self._clock():
                return envelope
        return None

    def check_size(self, envelope: Envelope) -> None:
        """Raises: MessageTooLarge if the broker does not accept messages of this size."""
        if envelope.bulk > self._max_message_bytes:
            raise MessageTooLarge(
                f"a message of {human_bytes(envelope.size)} is larger than "
                f"{human_bytes(self._max_message_bytes)}, the most that the broker accepts: use a "
                "smaller model"
            )

    def _delivery_limit(self, envelope: Envelope) -> None:
        self.bury(envelope, "delivery_limit")


class EmbeddedAggregatorPort:
    """``AggregatorPort`` in memory."""

    user: str | None = None

    def __init__(self, broker: EmbeddedBroker) -> None:
        self._broker = broker
        self._prefetch = 0
        self._closed = False

    def lead(self, timeout_s: float) -> bool:
        """Take the leader's lock, waiting up to ``timeout_s``; returns True if this aggregator
        leads.
        """
        broker = self._broker
        with broker.changed:
            broker.changed.wait_for(
                lambda: self._closed or broker.leader in (None, self), timeout_s
            )
            if self._closed:
                raise Closed
            if broker.leader is None:
                broker.leader = self
            return broker.leader is self

    @property
    def outranked(self) -> bool:
        """Whether another aggregator was the leader when ``lead`` was last called."""
        return self._broker.leader not in (None, self)

    def latest_model(self, timeout_s: float = 2.0) -> Envelope | None:
        """Returns the newest published model; None if there is none."""
        with self._broker.changed:
            self._check_lead()
            return self._broker.models.envelope

    def send_ahead(self, envelope: Envelope) -> None:
        """Does nothing, because a model in memory needs no transfer."""

    def publish_model(self, envelope: Envelope) -> None:
        """Send a model to every mailbox, and keep it for workers that start later."""
        self._broker.check_size(envelope)
        model = envelope.content
        # Packing takes long, so it happens in a copy, without the lock that all workers need.
        sizes = copy.copy(self._broker.download_sizes)
        if isinstance(model, GlobalModel) and model.plan.bits == "auto":
            before = self.latest_model()
            sizes.add(model, before.model() if before else None)
        with self._broker.changed:
            self._check_lead()
            self._broker.download_sizes = sizes
            self._broker.models.offer(envelope)
            for worker in self._broker.workers:
                worker.mailbox.offer(envelope)
            self._broker.changed.notify_all()

    def assign(self, envelopes: Sequence[Envelope], expires_s: float) -> None:
        """Add turns to the work queue. Each turn expires after ``expires_s``."""
        for envelope in envelopes:
            self._broker.check_size(envelope)
        with self._broker.changed:
            self._check_lead()
            for envelope in envelopes:
                self._broker.assignments.put(envelope, expires_s)
            self._broker.changed.notify_all()

    def is_site(self, user: str) -> bool:
        """Returns False, because nobody is invited to this broker."""
        return False

    def purge_assignments(self) -> int:
        """Remove the turns that no worker holds; returns their number."""
        with self._broker.changed:
            self._check_lead()
            return self._broker.assignments.purge()

    def can_send_states(self) -> bool:
        """Returns True, because this broker has no permissions."""
        return True

    def send_state(self, request: Envelope, answer: Callable[[], Envelope]) -> None:
        """Answer a request for a state, if its worker still waits."""
        envelope = answer()
        with self._broker.changed:
            self._check_lead()
            if (key := request.headers.get(_REPLY_TO)) in self._broker.states:
                self._broker.states[key] = envelope
                self._broker.changed.notify_all()

    def consume(
        self, prefetch: int, largest: int = MAX_BODY_BYTES, ahead: int | None = None
    ) -> None:
        """Begin to receive messages, or change how many updates may be unacked. ``largest`` has
        no effect, because all messages are in memory.
        """
        with self._broker.changed:
            self._check_lead()
            self._prefetch = prefetch
            self._broker.changed.notify_all()

    def receive(self, timeout_s: float) -> Delivery | None:
        """Returns the next update or event; None after ``timeout_s``. Raises: LeadershipLost,
        Closed.
        """
        with self._broker.changed:
            delivery = self._broker.soon(self._next, timeout_s)
            if delivery is not None:
                self._broker.changed.notify_all()  # a waiting submit may continue
        return delivery

    def ack(self, deliveries: Iterable[Delivery]) -> None:
        """Ack updates that the ledger has stored. Updates that this aggregator did not receive are
        skipped.
        """
        with self._broker.changed:
            for delivery in deliveries:
                self._broker.updates.ack(self, delivery)
            self._broker.changed.notify_all()

    def reject(self, delivery: Delivery, reason: str) -> None:
        """Store a copy of a message among the rejected ones, with the reason in a header; then
        ack the message.
        """
        with self._broker.changed:
            self._check_lead()
            if self._broker.updates.ack(self, delivery):
                self._broker.bury(delivery.envelope, reason)
                self._broker.changed.notify_all()

    def reply(self, key: str, envelope: Envelope) -> None:
        """Does nothing, because no sender of this process asks for replies."""

    def show(self, snapshot: bytes) -> None:
        """Does nothing, because other processes cannot read this broker."""

    def depths(self) -> Mapping[str, tuple[int, int | None]]:
        """Returns the number of waiting messages in each queue."""
        depths = self._broker.depths()
        return {name: (depths[name], None) for name in ("assignments", "updates")}

    def waits(self) -> str:
        """Returns an empty text, because the embedded broker is always reachable."""
        return ""

    def hears(self) -> bool:
        """Returns True, because no network can fail."""
        return True

    def declarations(self) -> int:
        """Returns 0, because this broker loses nothing."""
        return 0

    def ask_helper(self, envelope: Envelope, expires_s: float | None = None) -> None:
        """Send a request to the helper."""
        self._broker.check_size(envelope)
        with self._broker.changed:
            self._check_lead()
            self._broker.requests.put(envelope)
            self._broker.changed.notify_all()

    def receive_masks(self, timeout_s: float) -> Envelope | None:
        """Returns the helper's next answer; None after ``timeout_s``."""

        def arrived() -> bool:
            self._check_lead()
            return bool(self._broker.masks)

        with self._broker.changed:
            self._broker.changed.wait_for(arrived, timeout_s)
            return self._broker.masks.popleft() if self._broker.masks else None

    def close(self) -> None:
        """Return all unacked messages to their queues, and release the leader's lock. May be called
        twice.
        """
        with self._broker.changed:
            self._closed = True
            self._broker.updates.give_back(self)
            if self._broker.leader is self:
                self._broker.leader = None
            self._broker.changed.notify_all()

    def _next(self) -> Delivery | None:
        self._check_lead()
        if not self._prefetch:
            return None
        event = self._broker.take_event()
        if event is not None:
            return Delivery(event, 0, None, is_event=True)
        if self._broker.updates.unacked(self) >= self._prefetch:
            return None
        return self._broker.updates.take(self)

    def _check_lead(self) -> None:
        if self._closed:
            raise Closed
        if self._broker.leader is not self:
            raise LeadershipLost("this aggregator does not lead")


class EmbeddedWorkerPort:
    """``WorkerPort`` in memory."""

    user: str | None = None

    def __init__(self, broker: EmbeddedBroker, worker_id: str, slots: int) -> None:
        self.worker_id = worker_id
        self.mailbox = NewestModelQueue()
        self.bytes_down = 0
        #: The last model that ``bytes_down`` has counted.
        self._counted: Order | None = None
        self._broker = broker
        self._slots = slots
        self._released: set[object] = set()
        self._is_paused = False
        self._closed = False
        self._is_allowed: Callable[[], bool] = lambda: True
        with broker.changed:
            if broker.models.envelope is not None:
                self.mailbox.offer(broker.models.envelope)
            broker.workers.add(self)

    def newest_model(self) -> Envelope | None:
        """Returns the newest model seen so far."""
        with self._broker.changed:
            return self.mailbox.envelope

    def wait_model(self, newer_than: Order | None, timeout_s: float) -> Envelope | None:
        """Returns the newest model as soon as its ``order`` is above ``newer_than``; None after
        ``timeout_s``.
        """
        with self._broker.changed:
            self._broker.changed.wait_for(
                lambda: self._closed or self.mailbox.above(newer_than) is not None, timeout_s
            )
            self._check_open()
            envelope = self.mailbox.above(newer_than)
            if envelope is not None and self._counted != self.mailbox.order:
                self._counted = self.mailbox.order
                self.bytes_down += self._size_on_rabbitmq(envelope)
            return envelope

    def _size_on_rabbitmq(self, envelope: Envelope) -> int:
        model = envelope.content
        if not (isinstance(model, GlobalModel) and is_rounded(model)):
            return envelope.size
        if model.plan.bits == "auto":
            return self._broker.download_sizes.fetch(self.worker_id)
        return envelope.size - saved_bytes(model)

    def wait_notice(self, newer_than: Order | None, timeout_s: float) -> Envelope | None:
        """As ``wait_model``, because models in memory are always whole."""
        return self.wait_model(newer_than, timeout_s)

    def want_exact_models(self) -> None:
        """Does nothing, because models in memory are exact."""

    def progress(self) -> None:
        """Returns None, because a transfer in memory takes no time."""

    def drop_download(self) -> None:
        """Does nothing, because all ports share one model."""

    def forget_model(self, envelope: Envelope) -> None:
        """Forget the newest model, because its message was not valid. Otherwise, valid models that
        arrive later could seem to be older, and the port would ignore them.
        """
        with self._broker.changed:
            self.mailbox.forget(envelope)
            self._broker.models.forget(envelope)

    def receive_assignment(self, timeout_s: float) -> Delivery | None:
        """Returns the next turn. Raises: Closed."""
        with self._broker.changed:
            return self._broker.soon(self._next, timeout_s)

    def pause_turns(self, is_paused: bool) -> None:
        """Stop taking turns, or begin again."""
        with self._broker.changed:
            self._is_paused = is_paused
            self._broker.changed.notify_all()

    def release(self, delivery: Delivery) -> None:
        """Let this turn's slot take another."""
        with self._broker.changed:
            self._released.add(delivery.receipt)
            self._broker.changed.notify_all()

    def ack(self, delivery: Delivery) -> None:
        """Confirm a finished turn."""
        with self._broker.changed:
            self._broker.assignments.ack(self, delivery)
            self._broker.changed.notify_all()

    def submit(self, envelope: Envelope) -> None:
        """Send an update. Waits while the queue is full. Raises: as ``WorkerPort.submit``."""
        self._broker.check_size(envelope)
        with self._broker.changed:
            self._broker.changed.wait_for(lambda: self._closed or self._has_room(envelope))
            self._check_open()
            if not self._is_allowed():
                raise Recalled
            self._broker.updates.put(envelope)
            self._broker.changed.notify_all()

    def fetch_state(self, request: Envelope, is_wanted: Callable[[], bool]) -> Envelope | None:
        """Ask for a state until the leader answers, or ``is_wanted`` returns False."""
        broker = self._broker
        key = secrets.token_hex(8)
        request = dataclasses.replace(request, headers={**request.headers, _REPLY_TO: key})
        broker.states[key] = None
        try:
            for look in itertools.count():
                if not is_wanted():
                    break
                if look % round(ASK_AGAIN_S / _LOOK_UP_S) == 0:
                    self.emit(request)
                if answer := self.wait_state(key, _LOOK_UP_S):
                    return answer
            return None
        finally:
            with broker.changed:
                del broker.states[key]

    def wait_state(self, key: str, timeout_s: float) -> Envelope | None:
        """Returns the answer to this request; None after ``timeout_s``. Raises: Closed."""

        def answer() -> Envelope | None:
            self._check_open()
            return self._broker.states[key]

        with self._broker.changed:
            return self._broker.soon(answer, timeout_s)

    def submit_only_if(self, is_allowed: Callable[[], bool]) -> None:
        """From now on, ``submit`` raises Recalled instead of sending if this returns False."""
        self._is_allowed = is_allowed

    def emit(self, envelope: Envelope) -> None:
        """Send an event. Returns at once; the event may be lost."""
        with self._broker.changed:
            if not self._closed:
                self._broker.put_event(envelope)
                self._broker.changed.notify_all()

    def close(self) -> None:
        """Return unacked turns to their queue. May be called twice."""
        with self._broker.changed:
            self._closed = True
            self._broker.workers.discard(self)
            self._broker.assignments.give_back(self)
            self._broker.changed.notify_all()

    def _next(self) -> Delivery | None:
        self._check_open()
        turns = self._broker.assignments
        self._released = {receipt for receipt in self._released if turns.holds(self, receipt)}
        if self._is_paused or turns.unacked(self) - len(self._released) >= self._slots:
            return None
        return turns.take(self)

    def _has_room(self, envelope: Envelope) -> bool:
        queued = self._broker.updates.ready_bytes
        return not queued or queued + envelope.size <= self._broker.max_updates_bytes

    def _check_open(self) -> None:
        if self._closed:
            raise Closed


class EmbeddedHelperPort:
    """``HelperPort`` in memory."""

    def __init__(self, broker: EmbeddedBroker) -> None:
        self._broker = broker
        self._closed = False

    def receive(self, timeout_s: float) -> Delivery | None:
        """Returns the next request; None after ``timeout_s``. Raises: Closed."""
        with self._broker.changed:
            return self._broker.changed.wait_for(self._next, timeout_s)

    def answer(self, envelope: Envelope) -> None:
        """Send an answer. Raises: MessageTooLarge."""
        self._broker.check_size(envelope)
        with self._broker.changed:
            self._broker.masks.append(envelope)
            self._broker.changed.notify_all()

    def ack(self, delivery: Delivery) -> None:
        """Confirm an answered request."""
        with self._broker.changed:
            self._broker.requests.ack(self, delivery)

    def close(self) -> None:
        """Return all unacked requests to their queue. May be called twice."""
        with self._broker.changed:
            self._closed = True
            self._broker.requests.give_back(self)
            self._broker.changed.notify_all()

    def _next(self) -> Delivery | None:
        if self._closed:
            raise Closed
        return self._broker.requests.take(self)
