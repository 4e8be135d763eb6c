"""Writes the parts of a leader's messages to a stream (``fluffle.broker.parts``)."""

import dataclasses
from functools import cached_property

from fluffle.broker.parts import NAME, InMemory, Parts, ReceivedParts
from fluffle.broker.rabbitmq.amqp.consumer import Consumer
from fluffle.broker.rabbitmq.amqp.publisher import Publisher
from fluffle.broker.rabbitmq.leader.context import ANSWER_S, LeaderContext
from fluffle.broker.rabbitmq.leader.topology_repair import OptionalQueue
from fluffle.broker.rabbitmq.transfers.parts_download import Download
from fluffle.broker.topology import Queue
from fluffle.broker.transport import Envelope


class PartsStream:
    """A stream with the parts of messages. The first message declares the stream."""

    def __init__(self, lead: LeaderContext, stream: Queue) -> None:
        self._lead = lead
        self._stream = stream
        #: The size of all parts that this leader has written.
        self.written = 0
        segment = stream.arguments["x-stream-max-segment-size-bytes"]
        #: How many of the last bytes the stream surely has. It deletes whole segments.
        self.keeps: int = stream.arguments["x-max-length-bytes"] - 2 * segment
        #: About how many parts the stream has ever received, also from earlier leaders.
        self.length = 0
        self._finder: Publisher | None = None

    def exists(self) -> bool:
        """Declare the stream if the leader's user may. Returns whether the broker has it."""
        if self._finder is None:
            optional = OptionalQueue(self._stream)
            self._finder = self._lead.publisher(optional.declare, optional)
        return self._finder.takes_parts(self._stream.route)

    def put(self, message: Envelope, ahead: bool = False, compresses: bool = False) -> Parts:
        """Send the message's parts to the stream; returns their place. ahead: see ``AHEAD``."""
        while True:
            new = dataclasses.replace(
                self._publisher.parts_for(message.size), compresses=compresses
            )
            if parts := self._write(new, message, 0, ahead):
                return parts

    def copy(self, parts: Parts, rest: int) -> Parts | None:
        """Copy the last ``rest`` bytes of a message to the stream's end. Returns the place at which
        a copy of all parts would be; None if the parts are gone.
        """
        link = self._lead.consuming
        place = (parts.size - rest) // parts.length * parts.length

        def is_connected() -> bool:
            self._lead.check()
            return link.is_up

        with link.changed:
            received = ReceivedParts(parts, InMemory, place)
            body = Download(link, self._stream.name, received).body(is_connected)
        return None if body is None else self._write(parts, Envelope(body[place:]), place)

    def clear(self) -> bool:
        """Replace the stream by an empty one, because RabbitMQ cannot purge a stream. Returns False
        if the leader's user may not.
        """
        name = self._stream.name
        if not self._lead.request(lambda channel, done: channel.queue_delete(name, callback=done)):
            return False
        self.length = 0
        self._lead.publishing.call(self._publisher.restart)  # its next channel declares the stream
        return True

    @cached_property
    def _publisher(self) -> Publisher:
        declarations = self._lead.declarations
        return self._lead.publisher(
            lambda channel: declarations.declare_also(channel, self._stream), declarations
        )

    def _write(self, parts: Parts, rest: Envelope, place: int, ahead: bool = False) -> Parts | None:
        route = self._stream.route
        self._publisher.publish(route, [parts.begin(ahead)])
        offset = self._offset_of(parts.name)
        if offset is None:
            return None
        self.length = offset + rest.size // parts.length
        parts = dataclasses.replace(parts, offset=offset - place // parts.length)
        self.written += rest.size
        return parts if self._publisher.stream(route, parts.cut(rest, place)) else None

    def _offset_of(self, name: str) -> int | None:
        """Returns the place in the stream where these parts begin; None if they were lost."""
        offsets: list[int | None] = []

        def see(part: Envelope) -> None:
            if part.headers.get(NAME) == name and not part.size:
                offsets.append(reader.offset)

        # Unlike ``LeaderContext.reader``, this one declares nothing, which would delay every
        # version.
        last = {"x-stream-offset": "last"}
        reader = Consumer(
            self._lead.consuming, lambda _: self._stream.name, 1, arguments=last, on_message=see
        )
        with self._lead.following(reader):
            self._lead.wait_for(lambda: offsets, ANSWER_S)
        return offsets[0] if offsets else None
