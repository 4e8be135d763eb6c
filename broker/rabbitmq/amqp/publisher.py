"""A publisher that repeats messages until the broker has confirmed them.

Many messages are in flight at once. If a channel or connection ends, unconfirmed messages are
published again. A message may therefore arrive twice, but is never lost.

On RabbitMQ 3.x, a confirm can be lost when a node dies, although the channel stays open. Time alone
does not show this: a slow link or a broker's alarm delays a message without limit. So the publisher
sends a *question* behind its unconfirmed messages, and the answer shows that the broker has read
them. If one still lacks its confirm at the answer to the next question, ``SILENT_S`` later, the
publisher ends the channel.
"""

import itertools
import re
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from enum import Enum, auto
from itertools import chain
from typing import Any

from pika.channel import Channel
from pika.exceptions import AMQPError, ChannelClosedByBroker
from pika.spec import Basic, BasicProperties

from fluffle.base.clocks import since_boot
from fluffle.base.sizes import human_bytes
from fluffle.broker.errors import MessageTooLarge, Recalled
from fluffle.broker.parts import MIN_PART_BYTES, PART_BYTES, TRIAL, Parts
from fluffle.broker.rabbitmq.amqp.connection import Backoff, Link
from fluffle.broker.rabbitmq.amqp.message_properties import properties
from fluffle.broker.rabbitmq.amqp.robust_channel import Declarer, RobustChannel
from fluffle.broker.topology import Route
from fluffle.broker.transport import Envelope
from fluffle.schemas.codec import MAX_BODY_BYTES, MAX_MESSAGE_BYTES, Buffer

#: How long a healthy broker takes at most to confirm a message that it has read, in seconds.
SILENT_S = 30.0
#: Each repetition doubles this time, up to this factor, because the broker may only be overloaded.
_MOST_PATIENCE = 8
#: So many whole messages may wait for their confirms.
_MESSAGES_AT_ONCE = 16
#: How many parts of a message may be in flight. If a confirm takes longer than ``_QUICK_S``
#: seconds, fewer are, because events wait behind them.
_PARTS_AT_ONCE = 8
_PARTS_IF_SLOW = 2
_QUICK_S = 2.0


class _State(Enum):
    """WAITING ─> SENT ─> SETTLED. To be sent again, a message goes back to WAITING."""

    WAITING = auto()
    #: The message was sent, and the broker has not answered yet.
    SENT = auto()
    #: The broker found no queue for the message. The broker still confirms this message.
    RETURNED = auto()
    #: The message was confirmed, finally refused, or cancelled by its caller.
    SETTLED = auto()


class NoQueue(Exception):
    """No queue has received a message that is not sent again."""


@dataclass(eq=False, slots=True)
class _Outgoing:
    number: str
    route: Route
    body: Buffer
    properties: BasicProperties
    #: The route for sending the message again if the broker could not add it to all queues.
    instead: Route | None = None
    state: _State = _State.WAITING
    error: Exception | None = None
    #: Asked before each attempt to send the message. False drops it.
    is_allowed: Callable[[], bool] | None = None
    #: Whether the message is sent again if no queue receives it.
    needs_queue: bool = True
    #: By ``since_boot``, which also passes while a machine sleeps.
    made_at: float = field(default_factory=since_boot)

    @property
    def settled(self) -> bool:
        """Whether the sender can stop waiting for the broker's answer to this message."""
        return self.state is _State.SETTLED


class Publisher(RobustChannel):
    """Publishes messages and waits for confirms. ``link.changed`` protects unconfirmed messages."""

    def __init__(
        self,
        link: Link,
        prepare: Callable[[Channel], object],
        user: str | None,
        check: Callable[[], None],
        declares: Declarer | None = None,
    ) -> None:
        """prepare: a function that is called for every new channel. It declares the exchanges and
        queues that the messages need.
        user: the user in the messages' properties.
        check: a function that is called while a caller waits, and may raise an error to end the
        wait.
        declares: as ``RobustChannel``.
        """
        super().__init__(link, declares)
        self.ready = False
        #: The size of the largest message that the broker accepts, as far as this is known.
        self.limit = MAX_MESSAGE_BYTES
        #: Asked in the I/O thread before waiting messages are sent. False recalls them.
        self.may_send: Callable[[], bool] = lambda: True
        #: The property ``reply_to`` of the messages that must not be lost.
        self.reply_to: str | None = None
        self._prepare = prepare
        self._user = user
        self._check = check
        self._numbers = itertools.count()
        #: The messages to send, by number.
        self._waiting: dict[str, _Outgoing] = {}
        #: The unconfirmed messages, by their number on the channel.
        self._sent: dict[int, _Outgoing] = {}
        self._next_tag = 1
        #: The channel on which a timer or a question looks for lost confirms.
        self._watched: Channel | None = None
        #: How many times ``SILENT_S`` a confirm may take.
        self._patience = 1
        self._refusals = Backoff(first=0.1, most=5.0)
        #: Messages that a full queue has refused, and that no queue has accepted since then.
        self._refused_ones: set[_Outgoing] = set()
        self._refused_since = 0.0
        #: Whether the last messages found no queue.
        self._astray = False
        self._routes_for_parts: set[Route] = set()
        self._accepted_size = 0
        self._parts_at_once = _PARTS_IF_SLOW

    def publish(
        self,
        route: Route,
        envelopes: Iterable[Envelope],
        expires_s: float | None = None,
        instead: Route | None = None,
    ) -> None:
        """Publish messages; returns when the broker has confirmed all of them. Do not call this
        method in the I/O thread.

        envelopes: may make the messages one by one, so that only a few are in memory.
        expires_s: the broker drops messages that it has not delivered after this time.
        instead: the route to the one queue that must receive the messages. If any queue
        does not accept a message, the message is sent again, but only to this one queue.
        Raises: MessageTooLarge, Recalled, and the errors of ``check``.
        """
        messages = (self._outgoing(route, envelope, expires_s, instead) for envelope in envelopes)
        self._publish_and_confirm(messages, lambda _: _MESSAGES_AT_ONCE, _MESSAGES_AT_ONCE)

    def takes_parts(self, route: Route) -> bool:
        """Returns whether a queue receives parts on this route. An aggregator with too few rights
        cannot make such a queue. Raises: Recalled, and the errors of ``check``.
        """
        if route not in self._routes_for_parts and self._reaches_queue(route, TRIAL):
            self._routes_for_parts.add(route)
        return route in self._routes_for_parts

    def check_size(self, exchange: str, size: int) -> None:
        """Raises: MessageTooLarge if the broker accepts no whole message of this size."""
        if size > self._accepted_size:
            self._reaches_queue((exchange, "nowhere"), Envelope(bytes(size)))
            self._accepted_size = size

    def _reaches_queue(self, route: Route, envelope: Envelope) -> bool:
        trial = self._outgoing(route, envelope, needs_queue=False)
        with suppress(NoQueue):
            self._publish_and_confirm([trial])
            return True
        return False

    def _publish_and_confirm(
        self,
        messages: Iterable[_Outgoing],
        on_confirm: Callable[[_Outgoing], int] = lambda _: 1,
        at_once: int = 1,
    ) -> None:
        """on_confirm: returns the new value of ``at_once``."""
        under_way: deque[_Outgoing] = deque()

        def settled() -> bool:
            self._check()
            return under_way[0].settled

        try:
            for outgoing in chain(messages, [None]):  # None waits for all others
                with self.link.changed:
                    self._check()
                    while len(under_way) > (at_once - 1 if outgoing else 0):
                        self.link.changed.wait_for(settled)
                        done = under_way.popleft()
                        if done.error is not None:
                            raise done.error
                        at_once = on_confirm(done)
                    if outgoing:
                        under_way.append(outgoing)
                        self._waiting[outgoing.number] = outgoing
                        self.link.call(self._pump)
        finally:
            with self.link.changed:
                self._cancel(under_way)

    def whole(self, size: int, publish: Callable[[], None]) -> bool:
        """Try to publish a message of this size as a whole. Returns False if the caller must send
        the message in parts.

        publish: sends the whole message.
        Raises: MessageTooLarge if the message can be sent neither whole nor in parts; the errors
        of ``publish``.
        """
        if size <= self.limit:
            try:
                publish()
                return True
            except MessageTooLarge:
                pass  # the limit is known from now on
        if not self.needs_parts(size):
            raise _too_large(size, self.limit)
        return False

    def needs_parts(self, size: int) -> bool:
        """Returns whether a message of this size must be sent in parts. The answer depends on the
        broker's limit, which is known only after the broker has refused a message.
        """
        return MIN_PART_BYTES <= self.limit < size <= MAX_BODY_BYTES

    def parts_for(self, size: int, longest: int = PART_BYTES) -> Parts:
        """Describe new parts. Raises: MessageTooLarge if the broker accepts no useful ones."""
        if self.limit < MIN_PART_BYTES:
            raise _too_large(MIN_PART_BYTES, self.limit)
        # A lost connection costs a part, which should be a small share of the message.
        return Parts.anew(size, min(max(size // 16, PART_BYTES // 2), longest, self.limit))

    def stream(
        self,
        route: Route,
        parts: Iterable[Envelope],
        on_confirm: Callable[[int, float], None] = lambda size, made_at: None,
        needs_queue: bool = True,
    ) -> bool:
        """Publish the parts of a message. Returns False if the broker accepts only shorter parts:
        then its limit is known, and the caller can try again.

        on_confirm: gets each confirmed part's size, and a Unix time before it was sent.
        needs_queue: if False, a part that no queue receives is not repeated, but raises NoQueue.
        """

        def confirmed(part: _Outgoing) -> int:
            on_confirm(len(part.body), part.made_at)
            wanted = self._parts_at_once + (1 if since_boot() - part.made_at < _QUICK_S else -1)
            self._parts_at_once = max(_PARTS_IF_SLOW, min(wanted, _PARTS_AT_ONCE))
            return self._parts_at_once

        messages = (self._outgoing(route, part, needs_queue=needs_queue) for part in parts)
        try:
            self._publish_and_confirm(messages, on_confirm=confirmed, at_once=self._parts_at_once)
        except MessageTooLarge:
            return False
        return True

    def post(
        self,
        route: Route,
        envelopes: Sequence[Envelope],
        expires_s: float | None,
        is_allowed: Callable[[], bool] | None = None,
    ) -> None:
        """Publish messages in the background. Messages that the broker has not confirmed are
        sent again after a reconnect, unless ``is_allowed`` returns False.

        Any thread may call this method. Raises: MessageTooLarge.
        """
        batch = [self._outgoing(route, envelope, expires_s) for envelope in envelopes]
        for out in batch:
            out.is_allowed = is_allowed
        with self.link.changed:
            self._waiting.update((out.number, out) for out in batch)
        self.link.call(self._pump)

    def emit(self, route: Route, envelope: Envelope) -> None:
        """Send a message without waiting. If there is no channel, it is lost. For any thread."""
        sent_as = properties(envelope, user=self._user)

        def send() -> None:
            if self.ready and (channel := self.open_channel):
                channel.basic_publish(*route, envelope.body, sent_as)
                self._next_tag += 1

        self.link.call(send)

    def link_up(self) -> None:
        """On each new connection, forget the broker's size limit: it may have changed."""
        self.limit = MAX_MESSAGE_BYTES
        super().link_up()

    def opened(self, channel: Channel) -> None:
        """On a new channel, declare what the messages need, and ask the broker for confirms."""
        self._prepare(channel)
        channel.add_on_return_callback(self._on_return)
        channel.confirm_delivery(self._answered, callback=self._on_confirm_mode)

    def lost(self, error: BaseException) -> None:
        """Send the unconfirmed messages again on the next channel, in the same order."""
        with self.link.changed:
            self.ready = False
            self._repeat(self._sent.values())
            self._sent.clear()
            limit = _size_limit(error)
            if limit is not None:
                self._refuse_above(limit)

    def broken(self, channel: Channel, error: ChannelClosedByBroker) -> bool:
        """Handle a closed channel. A message that was too large is a known cause, too."""
        return super().broken(channel, error) or _size_limit(error) is not None

    def _outgoing(
        self,
        route: Route,
        envelope: Envelope,
        expires_s: float | None = None,
        instead: Route | None = None,
        needs_queue: bool = True,
    ) -> _Outgoing:
        if envelope.size > self.limit:
            raise _too_large(envelope.size, self.limit)
        number = str(next(self._numbers))
        sent_as = properties(
            envelope,
            user=self._user,
            correlation_id=number,
            expires_s=expires_s,
            reply_to=self.reply_to,
        )
        return _Outgoing(number, route, envelope.body, sent_as, instead, needs_queue=needs_queue)

    # The callers of the next three methods must hold the lock ``changed``.

    def _repeat(self, outgoing: Iterable[_Outgoing]) -> None:
        """Put messages in front of the waiting ones, to send them again, but no cancelled ones."""
        again = {out.number: out for out in outgoing if not out.settled}
        for out in again.values():
            out.state = _State.WAITING
        self._waiting = {**again, **self._waiting}

    def _cancel(self, outgoing: Iterable[_Outgoing]) -> None:
        for out in outgoing:
            self._waiting.pop(out.number, None)
            out.state = _State.SETTLED

    def _recall(self) -> None:
        waiting = list(self._waiting.values())
        self._cancel(waiting)
        for out in waiting:
            out.error = Recalled()
        self.link.changed.notify_all()

    def _on_confirm_mode(self, _frame: object) -> None:
        self._next_tag = 1
        with self.link.changed:
            self.ready = True
            self.link.changed.notify_all()
        if not self._astray:
            self.mark_working()
        self._pump()

    def _pump(self) -> None:
        """Send the waiting messages. The broker answers each message later, by number."""
        channel = self.open_channel
        if not self.ready or channel is None:
            return
        with self.link.changed:
            if self._waiting and not self.may_send():
                self._recall()
            waiting = [o for o in self._waiting.values() if o.is_allowed is None or o.is_allowed()]
            self._waiting = {}
            for out in waiting:
                out.state = _State.SENT
            self._sent.update(enumerate(waiting, self._next_tag))
            self._next_tag += len(waiting)
        for out in waiting:
            channel.basic_publish(*out.route, out.body, out.properties, mandatory=True)
        if waiting and self._watched is not channel:
            self._watched = channel
            # Most confirms come during this pause, and then no question is needed.
            self.link.later(SILENT_S / 10, lambda: self._ask(channel, read=0))

    def _ask(self, channel: Channel, read: int) -> None:
        """Send a question behind the unconfirmed messages, or stop watching if there are none.

        read: the broker had read all messages below this number when it last answered.
        """
        if not channel.is_open:
            return
        sent = self._next_tag
        if self._unconfirmed(below=sent):
            # This request changes nothing, and needs no permission.
            channel.basic_qos(callback=lambda _: self._on_answer(channel, read, sent))
            return
        self._watched = None
        if self._patience > 1:
            self._patience = 1
            self.link.inform("the broker confirms messages again")

    def _on_answer(self, channel: Channel, read: int, sent: int) -> None:
        """Judge only now: a stalled network holds back the confirms and this answer."""
        if not channel.is_open:
            return
        patience_s = self._patience * SILENT_S
        if lost := self._unconfirmed(below=read):
            self.link.warn(
                f"the broker has not confirmed a message for {patience_s:.0f} s, so it is sent "
                f"again (to {' '.join(lost.route).strip()})"
            )
            self._patience = min(2 * self._patience, _MOST_PATIENCE)
            self.restart()
        else:
            self.link.later(patience_s, lambda: self._ask(channel, read=sent))

    def _unconfirmed(self, below: int) -> _Outgoing | None:
        """Returns the oldest message below this number on the channel that is still wanted."""
        with self.link.changed:
            return next((o for tag, o in self._sent.items() if tag < below and not o.settled), None)

    def _on_return(
        self, _channel: Channel, _method: object, properties: BasicProperties, _body: bytes
    ) -> None:
        """Record that no queue receives this message. The broker still confirms it afterwards."""
        with self.link.changed:
            for out in self._sent.values():
                if out.number == properties.correlation_id and not out.settled:
                    out.state = _State.RETURNED

    def _answered(self, frame: Any) -> None:
        method = frame.method
        with self.link.changed:
            answered = [self._sent.pop(tag) for tag in self._tags(method)]
            if not answered:
                return  # this confirms an event, and events are not in ``_sent``
            accepted = isinstance(method, Basic.Ack)
            for out in answered if accepted else ():
                if out.state is _State.SENT:
                    out.state = _State.SETTLED
                    self.backoff.reset()
                elif out.state is _State.RETURNED and not out.needs_queue:
                    out.state = _State.SETTLED
                    out.error = NoQueue()
            again = [out for out in answered if not out.settled]
            if accepted:
                self._refusals.reset()
                self.link.changed.notify_all()
                self._prune_refused()
                if not again:
                    self._astray = False
                    self.mark_working()
        if again:
            handle = self._unroutable if accepted else self._refused
            handle(again)

    def _tags(self, method: Any) -> list[int]:
        if not method.multiple:
            return [method.delivery_tag] if method.delivery_tag in self._sent else []
        return [tag for tag in self._sent if tag <= method.delivery_tag]

    def _unroutable(self, again: list[_Outgoing]) -> None:
        """A queue is missing: declare it on a new channel, and publish the messages again."""
        self._astray = True
        for out in again:
            self.report_missing(
                f"no queue receives messages from the exchange {out.route[0]} yet; sending again "
                "until a queue does"
            )
        with self.link.changed:
            self._repeat(again)
        self.restart()

    def _refused(self, again: list[_Outgoing]) -> None:
        """Called when a queue is full, or its node is gone.

        The sender waits, and logs the beginning and the end of the wait. But messages with the
        field ``instead`` do not wait: they are sent again at once, only to the one queue that must
        receive them.
        """
        rerouted = [out for out in again if out.instead is not None]
        again = [out for out in again if out.instead is None]
        for out in rerouted:
            out.route = out.instead or out.route
            out.instead = None
        if rerouted:
            self._retry(rerouted)
        if not again:
            return
        now = time.monotonic()
        if not self._refused_ones:
            self._refused_since = now
            self.link.warn("a queue on the broker is full; waiting until it accepts messages again")
        elif now - self._refused_since > SILENT_S and not self._sent:
            # On 3.x, a channel whose first message met a queue's dead leader never looks for the
            # new leader, and refuses all messages to this queue.
            self._refused_since = now
            self.restart()
        self._refused_ones.update(again)
        self.link.later(self._refusals.next(), lambda: self._retry(again))

    def _retry(self, outgoing: list[_Outgoing]) -> None:
        with self.link.changed:
            self._repeat(outgoing)
        self._pump()

    def _prune_refused(self) -> None:
        if self._refused_ones:
            self._refused_ones = {out for out in self._refused_ones if not out.settled}
            if not self._refused_ones:
                self.link.inform("the queue accepts messages again")

    def _refuse_above(self, limit: int) -> None:
        self.limit = limit
        too_large = [out for out in self._waiting.values() if len(out.body) > limit]
        self._cancel(too_large)
        for out in too_large:
            out.error = _too_large(len(out.body), limit)
            out.body = b""  # free it now: the error's traceback would keep it in memory
        self.link.changed.notify_all()


def _size_limit(error: BaseException) -> int | None:
    """RabbitMQ's size limit, if this error is about the size of a message."""
    text = getattr(error, "reply_text", "") if isinstance(error, AMQPError) else ""
    match = re.search(r"message size \d+\D+(\d+)", text)
    return int(match[1]) if match else None


def _too_large(size: int, limit: int) -> MessageTooLarge:
    if size > MAX_BODY_BYTES:
        return MessageTooLarge(
            f"a message of {human_bytes(size)} is larger than {human_bytes(MAX_BODY_BYTES)}, the "
            "most that can be sent in parts: use a smaller model, or send fewer weights ([weights])"
        )
    return MessageTooLarge(
        f"a message of {human_bytes(size)} is larger than {human_bytes(limit)}, the most that "
        "this RabbitMQ accepts: increase max_message_size in its rabbitmq.conf (512 MiB at most), "
        "or use a smaller model"
    )
