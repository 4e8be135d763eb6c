"""Tries a site's rights on a broker, and measures its link. No message reaches a run."""

import os
import time
from collections.abc import Callable
from typing import NamedTuple

from pika.adapters.blocking_connection import BlockingChannel

from fluffle.base.sizes import MIB
from fluffle.broker.admin.session import Session
from fluffle.broker.errors import BrokerUnreachable
from fluffle.broker.topology import Topology

#: Messages double in size until one takes this long, in seconds, or has the largest size.
_ENOUGH_S = 2.0
_FIRST_BYTES = 16 * 1024
MAX_PROBE_BYTES = 8 * MIB
_LONGEST_S = 60.0
#: A routing key to which no queue of a run is bound.
_KEY = "site-check"


class Speed(NamedTuple):
    """A link's bytes a second in each direction, and its delay."""

    down: float
    up: float
    round_trip_s: float


def missing_right(session: Session, names: Topology, site: str) -> str | None:
    """Returns the broker's refusal of the first right that the site lacks; None if it has all.

    RabbitMQ checks rights first, so the federation's queues need not exist yet.
    """
    mailbox = names.mailbox(site).name
    actions: list[Callable[[BlockingChannel], None]] = [
        lambda channel: channel.queue_declare(mailbox, exclusive=True),
        # Unbinding needs the same rights as binding, and brings no model.
        lambda channel: channel.queue_unbind(mailbox, names.global_model),
        lambda channel: channel.basic_publish(names.submit, _KEY, b""),
        # Without a prefetch count, a stream refuses the consumer, and so delivers nothing.
        lambda channel: channel.basic_consume(names.latest_model.name, lambda *_: None),
        lambda channel: channel.basic_consume(names.model_parts.name, lambda *_: None),
    ]
    refusals = (session.ask(action, seconds=_LONGEST_S) or "" for action in actions)
    return next((text for text in refusals if text.startswith("ACCESS_REFUSED")), None)


def measure(session: Session, names: Topology, site: str, max_bytes: int) -> Speed:
    """Send random bytes to a queue of the site's own, and fetch them. Raises: BrokerUnreachable.

    max_bytes: the size of the largest message.
    """
    # The right to make mailboxes covers an exchange of such a name. Both end with the session.
    own = names.mailbox(site).name
    speeds = []

    def echo(channel: BlockingChannel) -> None:
        channel.queue_declare(own, exclusive=True)
        channel.exchange_declare(own, auto_delete=True)
        channel.queue_bind(own, own, _KEY)
        round_trip_s = min(*_time_round_trip(channel, own, 0), *_time_round_trip(channel, own, 0))
        size = min(_FIRST_BYTES, max_bytes)
        while size <= max_bytes:
            up_s, down_s = _time_round_trip(channel, own, size)
            speeds.append(Speed(size / down_s, size / up_s, round_trip_s))
            if max(up_s, down_s) > _ENOUGH_S:
                break
            size *= 2

    refusal = session.ask(echo, seconds=_LONGEST_S)
    if not speeds:  # otherwise, a refusal only shows the broker's largest message
        raise BrokerUnreachable(f"the broker refused the test's messages: {refusal}")
    return speeds[-1]


def _time_round_trip(channel: BlockingChannel, queue: str, size: int) -> tuple[float, float]:
    """Returns the seconds in which this many bytes reach the queue, and in which they return."""
    body = os.urandom(size)
    began = time.perf_counter()
    channel.basic_publish(queue, _KEY, body)
    up_s = time.perf_counter() - began
    # TCP has slowed down while it waited for the upload, so only the second download counts.
    channel.basic_get(queue)
    channel.basic_recover(requeue=True)
    began = time.perf_counter()
    channel.basic_get(queue, auto_ack=True)
    return up_s, time.perf_counter() - began
