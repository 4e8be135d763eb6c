"""Every private name of pika that Fluffle uses. Most make pika safe against hostile messages.

pika ends the connection if it cannot decode a sender's properties, such as flags that announce
missing fields. The broker then delivers the same message again, and the next connection ends, too.
Besides, pika keeps long bodies in memory, and a broker sends up to ``prefetch`` messages at once.
This module drops such properties, and keeps only the hash of a body that is too long.
"""

import hashlib
import socket
import warnings
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import pika
from pika import spec
from pika.adapters.blocking_connection import BlockingChannel
from pika.channel import Channel, ContentFrameAssembler
from pika.exceptions import ChannelClosedByBroker

from fluffle.broker.rabbitmq.amqp.http_proxy import services

#: Before 1.5, pika reads only 4 KiB at once, and copies all unread bytes after each frame.
_COPIES_UNREAD_BYTES = hasattr(pika.SelectConnection, "_read_frame")
#: How many bytes such a pika reads instead. Even larger reads would make small messages slower.
_READ_BYTES = 16 * 1024
#: The longest frame. The frames of a large body have this length, so each is read at once.
_FRAME_BYTES = spec.FRAME_MAX_SIZE


class _TolerantProperties(spec.BasicProperties):  # type: ignore[misc]
    """Properties that stay empty if they cannot be decoded."""

    def decode(self, encoded: bytes, offset: int = 0) -> spec.BasicProperties:
        try:
            super().decode(encoded, offset)
        except Exception:
            super().__init__()  # drops the fields that were decoded before the error
        return self


# pika has one table for all connections of a process. Valid properties are decoded as before.
spec.props[spec.BasicProperties.INDEX] = _TolerantProperties


class TolerantConnection(pika.SelectConnection):  # type: ignore[misc]
    """A connection that reads large bodies quickly, and tolerates invalid properties. If the
    parameters name a proxy, the connection uses this proxy.
    """

    @classmethod
    def create_connection(cls, connection_configs, on_done, custom_ioloop=None, workflow=None):  # type: ignore[no-untyped-def]
        """Called by ``pika.BlockingConnection`` to make its connections."""
        nbio = services(connection_configs[0], custom_ioloop)
        return cls._start_connection_workflow(
            connection_configs=connection_configs,
            connection_factory=lambda one: cls(
                one, custom_ioloop=nbio, internal_connection_workflow=False
            ),
            nbio=nbio,
            workflow=workflow,
            on_done=on_done,
        )

    if _COPIES_UNREAD_BYTES:

        def _read_frame(self):  # type: ignore[no-untyped-def]
            length, read = super()._read_frame()
            if self._transport is not None:  # the connection may be ending
                next_bytes = length or _FRAME_BYTES - len(self._frame_buffer)
                self._transport._MAX_RECV_BYTES = max(_READ_BYTES, next_bytes)
            return length, read

    else:

        def _proto_connection_made(self, transport):  # type: ignore[no-untyped-def]
            # pika would read less than a frame in each turn of its loop, which slows large bodies.
            transport._MAX_RECV_BYTES = transport._MAX_CONSUME_BYTES = 2 * _FRAME_BYTES
            super()._proto_connection_made(transport)


# pika 1.5 warns of a removal in 2.0, which pyproject.toml excludes. Users can do nothing about it.
warnings.filterwarnings("ignore", "BlockingConnection is deprecated", module=__name__)


class TolerantBlockingConnection(pika.BlockingConnection):  # type: ignore[misc]
    """A ``TolerantConnection`` whose calls wait. Only a channel's own calls raise its refusal."""

    def __init__(self, hosts: Sequence[pika.URLParameters]) -> None:
        super().__init__(hosts, _impl_class=TolerantConnection)

    def process_data_events(self, time_limit: float | None = 0) -> None:
        """pika 1.5 raises each earlier refusal of any channel again here, one in each call."""
        while True:
            with suppress(ChannelClosedByBroker):
                super().process_data_events(time_limit)
                return
            time_limit = 0


class OversizedBody(bytes):
    """Stands for a body that was too long. It is empty, but has the original body's hash."""

    sha256: str


class Assembler(ContentFrameAssembler):  # type: ignore[misc]
    """Joins the frames of a message. ``OversizedBody`` replaces bodies of more than ``limit``
    bytes.
    """

    def __init__(self, limit: int) -> None:
        super().__init__()
        self.limit = limit
        self._digest = hashlib.sha256()

    @property
    def under_way(self) -> bool:
        """Whether a message is arriving."""
        return self._header_frame is not None

    def _handle_body_frame(self, body_frame):  # type: ignore[no-untyped-def]
        assert self._header_frame is not None
        if self._header_frame.body_size <= self.limit:
            return super()._handle_body_frame(body_frame)
        self._digest.update(body_frame.fragment)
        message = super()._handle_body_frame(body_frame)
        self._body_fragments.clear()
        if message is None:
            return None
        cut = OversizedBody()
        cut.sha256 = self._digest.hexdigest()
        self._digest = hashlib.sha256()
        return message[0], message[1], cut


def limit_body_size(channel: Channel, limit: int) -> Assembler:
    """Limit the bodies of messages that arrive on this new channel to ``limit`` bytes."""
    assembler = Assembler(limit)
    channel._content_assembler = assembler
    return assembler


def limit_blocking_body_size(channel: BlockingChannel, limit: int) -> None:
    """As ``limit_body_size``, for a channel of a ``BlockingConnection``."""
    limit_body_size(channel._impl, limit)


def server_properties(connection: pika.BlockingConnection) -> dict[str, Any]:
    """Returns what the broker has said about itself, such as its version."""
    properties: dict[str, Any] = connection._impl.server_properties
    return properties


def loop_of(connection: pika.BlockingConnection) -> Any:
    """Returns the loop in which the connection's calls wait."""
    return connection._impl.ioloop


def abort(connection: pika.BlockingConnection) -> None:
    """Close the connection's socket, if it still has one, without a word to the broker."""
    if connection._impl._transport is not None:
        connection._impl._transport.abort()


def socket_of(connection: TolerantConnection) -> socket.socket:
    """Returns the socket of an open connection."""
    found: socket.socket = connection._transport._sock
    return found
