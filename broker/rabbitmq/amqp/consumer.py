"""A consumer of one queue: the I/O thread fills an inbox, and other threads empty it.

The broker sends messages without a pause until ``prefetch`` of them are unacked. If messages have
large bodies, all of them together may not fit into memory. The argument ``ahead`` can therefore
limit how many messages wait in the inbox. With ``ahead``, a subscription is *full* when half as
many of its messages are unacked. The broker then sends no more. When threads have taken enough
messages from the inbox, a new subscription replaces the full one. The broker therefore never sends
a message that this process would have to return. But in addition to the ``prefetch`` messages that
threads have taken, those in the inbox are unacked, too.
"""

import math
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

from pika.channel import Channel
from pika.spec import Basic, BasicProperties

from fluffle.broker.rabbitmq.amqp import message_properties
from fluffle.broker.rabbitmq.amqp.connection import Link
from fluffle.broker.rabbitmq.amqp.pika_internals import Assembler, OversizedBody, limit_body_size
from fluffle.broker.rabbitmq.amqp.robust_channel import Declarer, RobustChannel
from fluffle.broker.transport import Delivery, Envelope
from fluffle.schemas.codec import MAX_MESSAGE_BYTES

#: On RabbitMQ 3.x: the time between two checks whether a channel is idle, in seconds.
_IDLE_S = 30.0


@dataclass(frozen=True, slots=True)
class Receipt:
    """The number of a delivery, which is valid only on its own channel."""

    channel: Channel
    tag: int
    subscription: str
    #: The message's place in its stream; None for a queue.
    offset: int | None


def return_untouched(channel: Channel, tag: int) -> None:
    """From RabbitMQ 4.3 on, only ``basic_reject`` counts towards the limit of deliveries."""
    channel.basic_nack(tag, requeue=True)


class Consumer(RobustChannel):
    """Receives the messages of one queue or stream, and subscribes again when the channel is
    lost. Hold the lock ``link.changed`` to use the received messages.

    If the channel is lost, received messages are dropped and can no longer be acked, because the
    broker delivers them again.
    """

    def __init__(
        self,
        link: Link,
        queue: Callable[[Channel], str],
        prefetch: int,
        *,
        largest: int = MAX_MESSAGE_BYTES,
        arguments: Mapping[str, Any] | None = None,
        on_message: Callable[[Envelope], object] | None = None,
        on_ready: Callable[[], None] = lambda: None,
        on_cancelled: Callable[[], None] = lambda: None,
        declares: Declarer | None = None,
    ) -> None:
        """queue: a function that declares what a new channel needs, and returns the queue's name.
        prefetch: how many messages may be unacked.
        largest: the longest body that is kept, in bytes. If a body is longer, only its hash is
        kept, in ``too_large``.
        on_message: if given, this function is called with each message, and then the message is
            acked. The inbox stays empty. The lock ``changed`` is held during the call.
        on_ready: called in the I/O thread when the subscription is active.
        on_cancelled: called in the I/O thread when the broker has ended the subscription.
        declares: as ``RobustChannel``.
        """
        super().__init__(link, declares)
        self._queue = queue
        self._prefetch = prefetch
        self._ahead = prefetch
        self._largest = largest
        self._assembler: Assembler | None = None
        self._arguments = dict(arguments or {})
        self._on_message = on_message
        self._on_ready = on_ready
        self.cancelled = on_cancelled  # type: ignore[method-assign]
        self._name = ""
        #: For a stream, the place of the last message that was taken, or given to ``on_message``.
        self.offset: int | None = None
        #: Only for the I/O thread: the subscription, and how many messages it can still receive.
        self._subscription = ""
        self._left = 0.0
        #: Only for the I/O thread: the ``prefetch`` and ``ahead`` that the channel has.
        self._channel_limits: tuple[int, int] | None = None
        self._inbox: deque[Delivery] = deque()
        self._in_hand: set[object] = set()
        #: Only for the I/O thread: how many messages have arrived.
        self._arrivals = 0

    @property
    def receiving(self) -> bool:
        """Whether a message is arriving now. Outside the I/O thread, this may be outdated."""
        return self._assembler is not None and self._assembler.under_way

    @property
    def listens(self) -> bool:
        """Whether there is a subscription that is not full, so that messages can arrive."""
        return self._left > 0

    def take(self) -> Delivery | None:
        """Returns the next received message; None if there is none, or if ``prefetch`` messages
        are unacked. The caller must hold the lock ``changed``.
        """
        if not self._inbox or len(self._in_hand) >= self._prefetch:
            return None
        delivery = self._inbox.popleft()
        assert isinstance(delivery.receipt, Receipt)
        self._in_hand.add(delivery.receipt)
        self.offset = delivery.receipt.offset
        if self._ahead < self._prefetch:
            self.link.call(self._subscribe)
        return delivery

    def holds(self, delivery: Delivery) -> bool:
        """Returns whether this message can still be acked. The caller holds ``changed``."""
        return delivery.receipt in self._in_hand

    def ack(self, delivery: Delivery) -> None:
        """Ack a message, unless its channel was lost. Any thread may call this method.

        If the message was already acked, nothing happens, because a second ack would close the
        channel.
        """
        self._answer(delivery, accepted=True)

    def dead_letter(self, delivery: Delivery) -> None:
        """Let the broker move this message to the rejected ones. Any thread may call this."""
        self._answer(delivery, accepted=False)

    def set_largest(self, largest: int) -> None:
        """From now on, do not keep bodies that are longer than this number of bytes."""

        def apply() -> None:
            self._largest = largest
            if self._assembler is not None:
                self._assembler.limit = largest

        self.link.call(apply)

    def set_prefetch(self, prefetch: int, ahead: int) -> None:
        """Subscribe again with other limits for unacked messages. The caller must hold the lock
        ``changed``.

        Messages that have already arrived stay in the inbox. If a message arrives during the
        change, it returns to the broker, which delivers it again.
        """
        if (prefetch, ahead) != (self._prefetch, self._ahead):
            self._prefetch = prefetch
            self._ahead = ahead
            self.link.call(self._resubscribe)
            self.link.changed.notify_all()

    def go_on_after(self, offset: int) -> None:
        """On the next channel, continue to read the stream after this place (-1: at its start)."""
        self._arguments["x-stream-offset"] = offset + 1

    def acks(self) -> bool:
        """Returns whether to ack the message that ``on_message`` has just got."""
        return True

    def opened(self, channel: Channel) -> None:
        """Declare the queue on a new channel, and subscribe to it."""
        self._assembler = limit_body_size(channel, self._largest)
        self._name = self._queue(channel)
        self._channel_limits = None
        self._resubscribe()
        is_work_queue = self._on_message is None and "x-stream-offset" not in self._arguments
        if is_work_queue and self.link.server_version.startswith("3."):
            self._replace_if_idle(channel)

    def lost(self, error: BaseException) -> None:
        """The channel has ended: drop its messages, because the broker delivers them again."""
        self._subscription = ""
        self._left = 0.0
        with self.link.changed:
            self._inbox.clear()
            self._in_hand.clear()
            self.link.changed.notify_all()

    def _replace_if_idle(self, channel: Channel, arrivals: int | None = None) -> None:
        """Replace the channel if it holds no message, and has received none since the last check.

        If a quorum queue is deleted and made again at once, RabbitMQ 3.x does not cancel the
        subscription. The broker moves the subscription to the new queue, but never sends its
        messages. Such a channel looks like an idle one, and keeps the messages until it is closed.

        arrivals: how many messages had arrived at the last check.
        """
        if not channel.is_open:
            return
        with self.link.changed:
            busy = self._inbox or self._in_hand or self.receiving
        if arrivals == self._arrivals and not busy:
            self.restart()
        else:
            self.link.later(_IDLE_S, partial(self._replace_if_idle, channel, self._arrivals))

    def _resubscribe(self) -> None:
        """End the subscription, and begin a new one with the present limits."""
        with self.link.changed:
            limits = (self._prefetch, self._ahead)
            # A channel that has opened since ``set_prefetch`` already has these limits. To end its
            # subscription would return messages to the broker, which counts their deliveries.
            if limits == self._channel_limits or (channel := self.open_channel) is None:
                return
            self._channel_limits = limits
            if self._subscription:
                channel.basic_cancel(self._subscription)
            self._subscription = ""
            self._left = 0.0
            channel.basic_qos(prefetch_count=self._prefetch_count)
            self._subscribe()

    @property
    def _prefetch_count(self) -> int:
        """How many messages of a subscription may be unacked."""
        return self._prefetch if self._ahead >= self._prefetch else max(1, self._ahead // 2)

    def _subscribe(self) -> None:
        """Replace a full subscription, if the inbox has room for all messages of a new one."""
        with self.link.changed:
            endless = self._ahead >= self._prefetch
            has_space = endless or len(self._inbox) + self._prefetch_count <= self._ahead
            if self._left or not has_space or (channel := self.open_channel) is None:
                return
            if self._subscription:
                channel.basic_cancel(self._subscription)
            self._left = math.inf if endless else self._prefetch_count
            self._subscription = channel.basic_consume(
                self._name, self._arrived, arguments=self._arguments, callback=self._subscribed
            )

    def _answer(self, delivery: Delivery, accepted: bool) -> None:
        receipt = delivery.receipt
        with self.link.changed:
            if isinstance(receipt, Receipt) and receipt in self._in_hand:
                self._in_hand.discard(receipt)
                self.link.call(partial(self._settle, receipt, accepted))
                self.link.changed.notify_all()

    def _settle(self, receipt: Receipt, accepted: bool) -> None:
        if receipt.channel.is_open:
            if receipt.subscription == self._subscription:
                self._left += 1  # the broker then sends another message
            if accepted:
                receipt.channel.basic_ack(receipt.tag)
            else:
                receipt.channel.basic_reject(receipt.tag, requeue=False)

    def _subscribed(self, _frame: object) -> None:
        self.backoff.reset()
        self.mark_working()
        self._on_ready()

    def _put(self, delivery: Delivery) -> None:
        """Called in the I/O thread, with the lock ``changed``, for each message for the inbox."""
        self._inbox.append(delivery)

    def _is_current(self, subscription: str) -> bool:
        return subscription == self._subscription

    def _arrived(
        self, channel: Channel, method: Basic.Deliver, properties: BasicProperties, body: bytes
    ) -> None:
        if not self._is_current(method.consumer_tag):
            # The limits have no room for a message of a cancelled subscription. Before 1.5, pika
            # itself returns it.
            return_untouched(channel, method.delivery_tag)
            return
        offset = message_properties.stream_offset(properties)
        receipt = Receipt(channel, method.delivery_tag, method.consumer_tag, offset)
        too_large = body.sha256 if isinstance(body, OversizedBody) else ""
        envelope = message_properties.envelope(properties, body, too_large)
        with self.link.changed:
            if self._on_message is not None:
                self.offset = offset
                self._on_message(envelope)
            else:
                # Read the header with the count only if the broker marks the message as
                # redelivered, because a sender could write this header, too.
                count = message_properties.delivery_count(properties) if method.redelivered else 0
                self._put(Delivery(envelope, count, receipt))
            self.link.changed.notify_all()
        self._arrivals += 1
        self._left -= 1
        if self._on_message is not None:
            if self.acks():
                self._settle(receipt, accepted=True)
        elif not self._left:
            self._subscribe()
