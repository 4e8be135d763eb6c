"""Collects a turn that arrives in parts, at a worker. ``fluffle.broker.parts`` has the protocol."""

from __future__ import annotations

from collections.abc import Callable

from fluffle.broker.parts import LONGEST_PART_BYTES, MISSING_S, NAME, InMemory, Parts, ReceivedParts
from fluffle.broker.rabbitmq.connection import Link
from fluffle.broker.rabbitmq.consumer import Consumer
from fluffle.broker.transport import Envelope

#: How many parts may be in flight. The broker also sends parts of later turns, which are dropped.
_AT_ONCE = 8


class TurnInParts:
    """Reads the parts of one turn from the stream."""

    def __init__(self, link: Link, stream: str, parts: Parts) -> None:
        self._link = link
        self._received = ReceivedParts(parts, InMemory)
        self._arrivals = 0
        #: Whether the stream has deleted parts of this turn.
        self._gone = False
        self._reader = Consumer(
            link,
            lambda _channel: stream,
            _AT_ONCE,
            largest=LONGEST_PART_BYTES,
            arguments={"x-stream-offset": parts.offset},
            on_message=self._got,
        )

    def body(self, wanted: Callable[[], bool]) -> memoryview | None:
        """Waits for all parts, and returns the turn's body. Returns None if parts are missing, or
        as soon as ``wanted`` returns False. The caller holds ``link.changed``.
        """
        seen = 0

        def has_news() -> bool:
            return not wanted() or self._arrivals > seen

        self._link.call(self._reader.open)
        try:
            while wanted() and not (self._received.complete or self._gone):
                seen = self._arrivals
                moved = self._link.changed.wait_for(has_news, MISSING_S)
                if not (moved or self._reader.receiving):
                    break
        finally:
            self._link.call(self._reader.close)
        return self._received.take() if self._received.complete else None

    def _got(self, part: Envelope) -> None:
        if self._received.complete:
            return
        self._arrivals += 1
        if self._reader.offset is not None:
            self._reader.go_on_after(self._reader.offset)
        if part.headers.get(NAME) == self._received.parts.name:
            self._received.add(part)
        else:
            self._gone = True
