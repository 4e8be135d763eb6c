"""Converts envelopes to AMQP properties and back.

Senders are not trusted. Properties that Fluffle does not use, or cannot read, are left out. Only a
few short headers are kept, so that a copy with one more header fits into a frame.
"""

import time
from itertools import islice
from typing import Any, TypeGuard

from pika import BasicProperties

from fluffle.broker.transport import Envelope
from fluffle.schemas.wire import protocol

PERSISTENT = 2
CONTENT_TYPE = "application/msgpack"
#: The longest expiration, 49 days. With a longer one, RabbitMQ closes the channel.
LONGEST_MS = 2**32 - 1
#: Limits for headers. The notice of a model for many sites can have about 40.
#: The copy of a rejected message must fit its headers into a frame of 128 KiB.
MAX_HEADERS = 48
LONGEST_KEY = 64
LONGEST_VALUE = 512


def properties(
    envelope: Envelope,
    *,
    user: str | None,
    correlation_id: str | None = None,
    expires_s: float | None = None,
    reply_to: str | None = None,
) -> BasicProperties:
    """Returns the AMQP properties of an envelope.

    user: the user of the connection. The broker refuses messages that name another user, so
    receivers can trust the name.
    correlation_id: identifies the message if the broker returns it.
    """
    return BasicProperties(
        content_type=CONTENT_TYPE,
        type=envelope.type or None,
        message_id=envelope.message_id[:255] or None,  # AMQP's short string
        headers={**protocol.HEADERS, **envelope.headers},
        app_id="fluffle",
        timestamp=int(time.time()),
        user_id=user,
        delivery_mode=PERSISTENT,
        correlation_id=correlation_id,
        reply_to=reply_to,
        expiration=None if expires_s is None else str(_milliseconds(expires_s)),
    )


def envelope(properties: BasicProperties, body: bytes, too_large: str = "") -> Envelope:
    """Returns the received envelope, without the protocol's and the broker's headers (``x-…``).

    The content type is not read, because libraries have their own defaults for it.
    """
    headers = {
        # pika reads large integers as a subclass of int.
        key: int(value) if isinstance(value, int) else value
        for key, value in _headers(properties).items()
        if _kept(key, value)
    }
    mismatch = protocol.Mismatch.of(headers)
    for key in protocol.HEADERS:
        headers.pop(key, None)
    return Envelope(
        body,
        _text(properties.type),
        _text(properties.message_id),
        dict(islice(headers.items(), MAX_HEADERS)),
        properties.user_id,
        too_large,
        mismatch=mismatch,
        reply_to=_text(properties.reply_to),
    )


def _milliseconds(expires_s: float) -> int:
    return min(max(0, round(expires_s * 1000)), LONGEST_MS)


def delivery_count(properties: BasicProperties) -> int:
    """Returns how often a quorum queue has delivered this message before.

    From RabbitMQ 4.3 on, the header ``x-delivery-count`` no longer includes deliveries that
    ended with a timeout or the death of a node. A second header counts all deliveries.
    """
    counts = [_headers(properties).get(name) for name in ("x-delivery-count", "x-acquired-count")]
    return max([1, *(count for count in counts if _is_number(count))])


def stream_offset(properties: BasicProperties) -> int | None:
    """Returns the message's place in its stream; None if it comes from a queue."""
    offset = _headers(properties).get("x-stream-offset")
    return offset if _is_number(offset) else None


def _headers(properties: BasicProperties) -> dict[Any, Any]:
    return properties.headers if isinstance(properties.headers, dict) else {}


def _kept(key: object, value: object) -> bool:
    if not isinstance(key, str) or len(key) > LONGEST_KEY or key.startswith("x-"):
        return False
    return _is_number(value) or (isinstance(value, str) and len(value) <= LONGEST_VALUE)


def _is_number(value: object) -> TypeGuard[int]:
    # pika reads a date after the year 9999 as an integer, which may be too large to be sent again.
    return isinstance(value, int) and value < 2**63


def _text(value: object) -> str:
    """Returns a short text that is safe to print. pika returns bytes if the text is not UTF-8."""
    return "".join(c if c.isprintable() else "?" for c in value) if isinstance(value, str) else ""
