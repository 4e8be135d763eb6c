"""Brings a client's state from the leader to the one worker that lacks it.

The request is an event, which the worker repeats because events may be lost. The answer comes in
parts (``fluffle.broker.parts``), through a queue that only this worker's connection has. So the
broker holds a state only while a slot waits for it, however many turns are open.

The leader answers each *attempt* of a request once. A worker begins a new attempt if parts may have
been lost: with a new subscription, or if nothing has arrived for ``_SILENT_S``.
"""

import dataclasses
import secrets
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

from pika.channel import Channel
from pika.exceptions import ChannelClosedByBroker

from fluffle.broker.errors import AccessRefused
from fluffle.broker.parts import MAX_PART_BYTES, InMemory, Parts, ReceivedParts
from fluffle.broker.rabbitmq.amqp.base_port import wait_for
from fluffle.broker.rabbitmq.amqp.connection import Link
from fluffle.broker.rabbitmq.amqp.consumer import Consumer
from fluffle.broker.rabbitmq.amqp.publisher import NoQueue, Publisher
from fluffle.broker.rabbitmq.amqp.robust_channel import ACCESS_REFUSED
from fluffle.broker.rabbitmq.leader.context import LeaderContext
from fluffle.broker.topology import Topology
from fluffle.broker.transfer_meter import TransferMeter
from fluffle.broker.transport import ASK_AGAIN_S, Envelope

#: Headers of a request: the worker's queue, and ``REQUEST.NUMBER``.
_REPLY_TO = "reply_to"
_ATTEMPT = "attempt_id"
#: How many parts may be in flight to a worker.
_AT_ONCE = 8
#: How many answered attempts a leader remembers.
_REMEMBERED = 1000
#: At this interval, in seconds, a worker checks whether it still wants the state.
_LOOK_UP_S = 0.5
#: Long, because a request may wait behind those of many other workers.
_SILENT_S = 300.0


class StateSender:
    """The leader's side."""

    def __init__(self, lead: LeaderContext) -> None:
        self._lead = lead
        self._exchange = lead.topology.states
        self._may_declare = False
        self._publisher: Publisher | None = None
        self._answered: deque[object] = deque(maxlen=_REMEMBERED)

    @property
    def is_ready(self) -> bool:
        """Whether ``can_send`` has returned True."""
        return self._publisher is not None

    def can_send(self) -> bool:
        """Declare the exchange if the leader's user may. Returns whether it can publish there."""

        def try_it(channel: Channel, done: Callable[[object], None]) -> None:
            channel.basic_publish(self._exchange, "nowhere", b"")
            channel.exchange_declare(self._exchange, passive=True, callback=done)

        self._may_declare = self._lead.request(
            lambda channel, done: channel.exchange_declare(
                self._exchange, "direct", durable=True, callback=done
            )
        )
        if not self._lead.request(try_it):
            self._lead.publishing.warn(
                f"this user may not use the exchange {self._exchange}, so the clients' states stay "
                "at the workers, which must all have the same --state folder. To let the run keep "
                "the states, run `fluffle broker users` again"
            )
            return False
        self._publisher = self._publisher or self._lead.publisher(self._declare)
        return True

    def send(self, request: Envelope, answer: Callable[[], Envelope]) -> None:
        """Send the answer, unless this attempt has got it already, or its worker is gone."""
        queue = request.headers.get(_REPLY_TO)
        attempt = request.headers.get(_ATTEMPT)
        is_valid = all(isinstance(one, str) and len(one.encode()) < 256 for one in (queue, attempt))
        if self._publisher is None or not is_valid or attempt in self._answered:
            return
        whole = answer()
        route = self._exchange, str(queue)
        with suppress(NoQueue):  # the worker is gone, or binds its queue and asks again
            while attempt not in self._answered:
                parts = self._publisher.parts_for(whole.size)
                parts = dataclasses.replace(parts, name=f"{attempt}.{parts.name}")
                if self._publisher.stream(route, parts.cut(whole), needs_queue=False):
                    self._answered.append(attempt)

    def _declare(self, channel: Channel) -> None:
        passive = not self._may_declare
        channel.exchange_declare(self._exchange, "direct", durable=True, passive=passive)


@dataclass(eq=False, slots=True)
class _Wait:
    """A request without an answer."""

    #: Whether the present attempt has brought a part.
    is_answered: bool = False
    received: ReceivedParts | None = None
    meter: TransferMeter | None = None
    answer: Envelope | None = None


class StateReceiver(Consumer):
    """A worker's side. The first request declares the worker's queue."""

    def __init__(
        self,
        link: Link,
        topology: Topology,
        worker_id: str,
        emit: Callable[[Envelope], None],
        check: Callable[[], None],
    ) -> None:
        """emit: sends an event. check: may end a wait with an error."""
        super().__init__(
            link,
            self._declare,
            _AT_ONCE,
            largest=MAX_PART_BYTES,
            on_message=self._receive_part,
            on_ready=self._listen,
        )
        self._topology = topology
        self._worker_id = worker_id
        self._emit = emit
        self._check = check
        # ``link.changed`` protects the following attributes.
        self._waits: dict[str, _Wait] = {}
        #: The name of the queue while it has a subscription.
        self._reply_to = ""
        self._attempt = 0
        self._heard_at = 0.0
        self._refusal = ""
        self._is_attached = False

    @property
    def meters(self) -> list[TransferMeter]:
        """The downloads that have begun. Needs no lock."""
        return [wait.meter for wait in [*self._waits.values()] if wait.meter]

    def fetch(self, request: Envelope, is_wanted: Callable[[], bool]) -> Envelope | None:
        """See ``WorkerPort.fetch_state``."""
        name = secrets.token_hex(8)
        wait = _Wait()
        with self.link.changed:
            if not self._waits:
                self._heard_at = time.monotonic()
            self._waits[name] = wait
            self._refusal = ""  # the user may have got the right meanwhile
            is_attached, self._is_attached = self._is_attached, True
        (self.link.call if is_attached else self.link.attach)(self.link_up)
        try:
            return self._await(name, wait, request, is_wanted)
        finally:
            with self.link.changed:
                del self._waits[name]

    def _await(
        self, name: str, wait: _Wait, request: Envelope, is_wanted: Callable[[], bool]
    ) -> Envelope | None:
        asked: dict[str, str] = {}
        asked_at = 0.0

        def headers() -> dict[str, str]:
            attempt = f"{name}.{self._attempt}"
            return {_REPLY_TO: self._reply_to, _ATTEMPT: attempt} if self._reply_to else asked

        def has_news() -> bool:
            return bool(wait.answer or self._refusal or headers() != asked)

        while is_wanted():
            with self.link.changed:
                wait_for(self.link.changed, self._check, has_news, _LOOK_UP_S)
                if wait.answer is not None:
                    return wait.answer
                if self._refusal:
                    raise AccessRefused(self._refusal)
                now = time.monotonic()
                if now - self._heard_at > _SILENT_S and not self.receiving:
                    self._begin_attempt()
                is_late = bool(asked) and not wait.is_answered and now - asked_at > ASK_AGAIN_S
                is_due = is_late or headers() != asked
                asked = headers()
            if is_late:
                self.link.call(self._bind_again)
            if asked and is_due:
                asked_at = now
                self._emit(dataclasses.replace(request, headers={**request.headers, **asked}))
        return None

    def broken(self, channel: Channel, error: ChannelClosedByBroker) -> bool:
        """Users that an earlier release has made lack the rights. Their workers go on without."""
        if error.reply_code != ACCESS_REFUSED:
            return False
        self.close()
        with self.link.changed:
            self._refusal = (
                f"RabbitMQ refused a permission ({error.reply_text}). To give it to this user, run "
                "`fluffle broker users` again"
            )
            self.link.changed.notify_all()
        return True

    def lost(self, error: BaseException) -> None:
        """The queue has ended with its subscription."""
        with self.link.changed:
            self._reply_to = ""
        super().lost(error)

    def _declare(self, channel: Channel) -> str:
        queue = self._topology.state_queue(self._worker_id)
        # Without this check, a missing exchange would leave one unused queue after each attempt.
        channel.exchange_declare(queue.exchange, passive=True)
        channel.queue_declare(
            queue.name, exclusive=True, auto_delete=True, arguments=dict(queue.arguments)
        )
        channel.queue_bind(queue.name, queue.exchange, queue.key)
        return queue.name

    def _bind_again(self) -> None:
        """RabbitMQ does not report that a binding was deleted with its exchange."""
        if self._reply_to and (channel := self.open_channel):
            channel.queue_bind(self._reply_to, self._topology.states, self._reply_to)

    def _listen(self) -> None:
        with self.link.changed:
            self._reply_to = self._name
            self._begin_attempt()

    def _begin_attempt(self) -> None:
        self._attempt += 1
        self._heard_at = time.monotonic()
        for wait in self._waits.values():
            wait.is_answered = False
        self.link.changed.notify_all()

    def _receive_part(self, part: Envelope) -> None:
        self._heard_at = time.monotonic()
        parts = Parts.of(part.headers)
        wait = None if parts is None else self._waits.get(parts.name.partition(".")[0])
        if parts is None or wait is None or wait.answer is not None:
            return
        if wait.received is None or wait.meter is None or wait.received.parts.name != parts.name:
            # The leader sends one answer after the other, so an earlier one has broken off.
            wait.received = ReceivedParts(parts, InMemory)
            wait.meter = TransferMeter("downloading", parts.size, wait.meter)
        wait.is_answered = True
        wait.received.add(part)
        wait.meter.add(part.size)
        if wait.received.complete:
            wait.answer = Envelope(wait.received.take())
