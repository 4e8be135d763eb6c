"""Reads the parts of one message from a stream. ``fluffle.broker.parts`` has the protocol."""

from collections.abc import Callable

from pika.channel import Channel

from fluffle.broker.parts import MAX_PART_BYTES, MISSING_S, NAME, ReceivedParts
from fluffle.broker.rabbitmq.amqp.connection import Link
from fluffle.broker.rabbitmq.amqp.consumer import Consumer
from fluffle.broker.transport import Envelope

#: How many parts may be in flight.
_AT_ONCE = 8


class Download(Consumer):
    """Reads the missing parts of a message, and asks for nothing behind them. Each new channel
    continues at the first missing part. Hold ``link.changed`` to use this object.
    """

    expects_deletion = True

    def __init__(
        self,
        link: Link,
        stream: str,
        received: ReceivedParts,
        on_part: Callable[[Envelope], None] = lambda part: None,
    ) -> None:
        """on_part: called in the I/O thread after each part."""
        super().__init__(
            link,
            lambda _channel: stream,
            _AT_ONCE,
            largest=MAX_PART_BYTES,
            on_message=self._receive_part,
        )
        self.received = received
        #: Whether the stream has deleted missing parts.
        self.is_gone = False
        self._on_part = on_part
        self._has_ended = False
        #: How many more messages the broker may send without another ack.
        self._credit = 0
        #: The missing parts are behind this place. Counting gives only a lower bound, because a
        #: stream skips an offset at each new segment, and a leader may send a part twice.
        self._read_to = received.parts.offset + received.prefix // received.parts.length
        link.call(self.open)

    def end(self) -> None:
        """Stop reading. Any thread may call this method."""
        self._has_ended = True
        self.link.call(self.close)

    def body(self, wanted: Callable[[], bool]) -> memoryview | None:
        """Waits for all parts, and returns the message's body. Returns None if parts are missing,
        or as soon as ``wanted`` returns False.
        """

        def has_news() -> bool:
            return not wanted() or self._has_ended or self.offset != seen

        try:
            while wanted() and not self._has_ended:
                seen = self.offset
                if not (self.link.changed.wait_for(has_news, MISSING_S) or self.receiving):
                    break
        finally:
            self.end()
        return self.received.take() if self.received.complete else None

    def link_up(self) -> None:
        """Continue on the new connection."""
        if not self._has_ended:
            self.open()

    def opened(self, channel: Channel) -> None:
        """Subscribe at the first missing part."""
        received = self.received
        self.go_on_after(self._read_to)
        self._credit = self._prefetch = self._ahead = max(1, min(_AT_ONCE, received.missing))
        super().opened(channel)

    def acks(self) -> bool:
        """Each ack lets the broker send one more message, so the last parts get none."""
        if self._has_ended or self._credit > self.received.missing:
            self._credit -= 1
            return False
        return True

    def _receive_part(self, part: Envelope) -> None:
        if self._has_ended:
            return
        self.is_gone = part.headers.get(NAME) != self.received.parts.name
        if not self.is_gone:
            self.received.add(part)
            self._read_to = self.offset or self._read_to
        if self.is_gone or self.received.complete:
            self.end()
        self._on_part(part)


class Peek(Consumer):
    """Reads a stream's message at one place, and asks for nothing behind it. RabbitMQ 3.10 still
    sends the rest of the message's chunk, so ``see`` may be called again.
    """

    expects_deletion = True

    def __init__(
        self, link: Link, stream: str, offset: int | str, see: Callable[[Envelope], object]
    ) -> None:
        arguments = {"x-stream-offset": offset}
        super().__init__(link, lambda _channel: stream, 1, arguments=arguments, on_message=see)

    def acks(self) -> bool:
        """An ack would let the broker send the next message."""
        return False
