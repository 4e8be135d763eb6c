"""Writes the parts of a leader's messages to a stream (``fluffle.broker.parts``)."""

from __future__ import annotations

import dataclasses
from functools import partial

from fluffle.broker.parts import NAME, Parts
from fluffle.broker.rabbitmq.caretaker import OptionalQueue
from fluffle.broker.rabbitmq.lead import ANSWER_S, Lead
from fluffle.broker.rabbitmq.publisher import Publisher
from fluffle.broker.topology import Queue
from fluffle.broker.transport import Envelope


class PartsStream:
    """A stream with the parts of messages. The first message declares the stream."""

    def __init__(self, lead: Lead, stream: Queue) -> None:
        self._lead = lead
        self._stream = stream
        self._publisher: Publisher | None = None
        self._finder: Publisher | None = None

    def exists(self) -> bool:
        """Declare the stream if the leader's user may. Returns whether the broker has it."""
        if self._finder is None:
            optional = OptionalQueue(self._stream)
            self._finder = self._lead.publisher(optional.declare, optional)
        return self._finder.takes_parts(self._stream.route)

    def put(self, message: Envelope) -> Parts:
        """Send the message's parts to the stream; returns their place."""
        route = self._stream.route
        declarations = self._lead.declarations
        stood_s = None
        if self._publisher is None:
            self._publisher = self._lead.publisher(
                lambda channel: declarations.declare_also(channel, self._stream), declarations
            )
        while stood_s is None:
            parts = Parts.anew(message.size)
            self._publisher.publish(route, [parts.begin()])
            offset = self._offset_of(parts.name)
            if offset is not None:
                parts = dataclasses.replace(parts, offset=offset)
                stood_s = self._publisher.stream(route, partial(parts.cut, message))
        return parts

    def _offset_of(self, name: str) -> int | None:
        """Returns the place in the stream where these parts begin; None if they were lost."""
        offsets: list[int | None] = []

        def see(part: Envelope) -> None:
            if part.headers.get(NAME) == name:
                offsets.append(reader.offset)

        def has_arrived() -> bool:
            self._lead.check()
            return bool(offsets)

        reader = self._lead.reader(self._stream, see)
        with self._lead.following(reader):
            self._lead.changed.wait_for(has_arrived, ANSWER_S)
        return offsets[0] if offsets else None
