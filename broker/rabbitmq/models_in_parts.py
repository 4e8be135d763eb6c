"""Collects models that arrive in parts, at a worker. ``fluffle.broker.parts`` has the protocol."""

from __future__ import annotations

from collections.abc import Callable

from fluffle.broker.memory_queues import Newest
from fluffle.broker.parts import LONGEST_PART_BYTES, NAME, InMemory, Parts, ReceivedParts, joined
from fluffle.broker.rabbitmq.connection import Link
from fluffle.broker.rabbitmq.consumer import Consumer
from fluffle.broker.transport import Envelope

#: How many parts may be in flight.
_AT_ONCE = 8


class ModelsInParts:
    """Assembles models from their parts, one model at a time. Call the methods only in the link's
    I/O thread, and hold the lock ``link.changed``.
    """

    def __init__(self, link: Link, stream: str, done: Callable[[Envelope], object]) -> None:
        """done: a function that is called with each complete model."""
        self._link = link
        self._stream = stream
        self._done = done
        #: The newest notice. If parts of an earlier model are still missing, the parts of this
        #: notice's model are collected later.
        self._newest = Newest()
        #: The notice of the model that is being collected; None until this notice arrives.
        self._notice: Envelope | None = None
        self._gathered: ReceivedParts | None = None
        self._reader: Consumer | None = None
        #: Whether parts of a newer model arrived although some of this model's are missing. The
        #: missing parts of this model then never arrive.
        self._gone = False
        #: Whether parts have come since the last call of ``receives``.
        self._moved = False

    def receives(self) -> bool:
        """Returns whether any part has arrived since the last call, or is arriving now."""
        moved = self._moved
        self._moved = False
        return moved or (self._reader is not None and self._reader.receiving)

    def forget(self) -> None:
        """Forget the newest notice, because its message was not a valid model. If the port
        remembered this message, valid models could count as older and be ignored.
        """
        self._newest = Newest()

    def gather(self, notice: Envelope) -> bool:
        """Begin to collect the parts that this notice announces. Returns False if it announces
        none.
        """
        parts = Parts.of(notice.headers)
        if parts is None:
            return False
        gathered = self._gathered
        is_here = gathered is not None and gathered.parts.name == parts.name
        if self._notice is not None and not is_here:
            self._forget_same(notice)
        if not self._newest.offer(notice):
            if self._notice is None and is_here:
                self._gathered = None  # a second copy of a model that was handed over
        elif self._notice is None and gathered is not None and is_here:
            self._notice = notice
            gathered.parts = parts
            self._look_at(notice, gathered)
        elif self._notice is None or gathered is None or self._gone:
            self._begin()
        elif parts.offset <= gathered.parts.offset:
            self._begin()  # the stream was deleted and made again
        return True

    def _forget_same(self, notice: Envelope) -> None:
        """Let a model that is published again count as new, because its first parts may be gone."""
        newest = self._newest.envelope
        if newest is not None and newest.message_id == notice.message_id:
            self._newest = Newest()

    def go_on(self) -> None:
        """After a reconnect, continue to collect the parts."""
        if self._reader is not None:
            self._reader.open()

    def _begin(self) -> None:
        """Begin to collect the parts of the model that the newest notice announces."""
        self._end()
        notice = self._newest.envelope
        parts = Parts.of(notice.headers) if notice is not None else None
        if parts is None:
            return
        self._notice = notice
        self._gathered = ReceivedParts(parts, InMemory)
        self._reader = Consumer(
            self._link,
            lambda _channel: self._stream,
            _AT_ONCE,
            largest=LONGEST_PART_BYTES,
            arguments={"x-stream-offset": parts.offset},
            on_message=self._got,
        )
        self._reader.open()

    def _end(self) -> None:
        if self._reader is not None:
            self._reader.close()
        self._notice = self._gathered = self._reader = None
        self._gone = False

    def _got(self, part: Envelope) -> None:
        self._moved = True
        reader = self._reader
        if reader is None:
            return  # the reader was closed
        if reader.offset is not None:
            reader.go_on_after(reader.offset)
        if self._notice is None and (parts := Parts.begun(part)) is not None:
            self._gathered = ReceivedParts(parts, InMemory)
        gathered = self._gathered
        if gathered is None:
            return
        if part.headers.get(NAME) == gathered.parts.name:
            gathered.add(part)
        elif self._notice is not None:
            self._gone = True
            self._link.warn(
                "the broker deleted parts of a model before they had arrived here, so this process "
                "waits for a newer model. If this repeats, the network is too slow for this run"
            )
        if self._notice is not None:
            self._look_at(self._notice, gathered)

    def _look_at(self, notice: Envelope, gathered: ReceivedParts) -> None:
        """Check whether all parts have arrived, or whether a missing part can no longer arrive."""
        complete = gathered.complete
        if complete:
            self._done(joined(notice, gathered.take()))
        if (complete or self._gone) and self._newest.envelope is not notice:
            self._begin()
        elif complete:
            # Continue to read, because the next model's parts may come before its notice.
            self._notice = self._gathered = None
            self._gone = False
