"""Reads the state of a federation: queue lengths, the lead, the newest model.

This module changes nothing on the broker. It declares no queue, publishes no message and removes
none. Reading a stream does not remove its messages. The numbers include only waiting messages.
Messages that an aggregator has received but not yet acked are left out.
"""

import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NamedTuple

from pika.adapters.blocking_connection import BlockingChannel
from pika.exceptions import ConnectionClosedByBroker
from pika.spec import INTERNAL_ERROR, Basic, BasicProperties

from fluffle.broker.admin.session import NoAnswer, Session, count, open_session
from fluffle.broker.memory_queues import NewestModelQueue
from fluffle.broker.rabbitmq.amqp import message_properties
from fluffle.broker.topology import Topology
from fluffle.broker.transport import Envelope
from fluffle.schemas.wire.run_status import RunStatus, parse_run_status

#: If new models arrive all the time, this text says what was not read.
NEWER = "models newer than this one"
#: Time limits in seconds for reading the end of a stream: for the first model, for each further
#: model, and for all models together. A busy run adds models without end.
_FIRST_S = 2.0
_NEXT_S = 0.25
_ALL_S = 3.0
#: RabbitMQ answers "no consumers" for a quorum queue that does not answer within 0.25 s. So Fluffle
#: asks several times before it reports that a queue has no consumers.
_LOOKS = 4
_LOOK_AGAIN_S = 0.4


@dataclass
class FederationView:
    """What was read from the broker about a federation, and why some facts could not be read."""

    where: str
    #: The number of messages in ``updates`` and in ``updates.rejected``; None if unknown.
    updates: int | None = None
    rejected: int | None = None
    #: Whether an aggregator leads; None if unknown.
    led: bool | None = None
    #: Whether somebody takes the updates, as only a leader does; None if unknown.
    takes_updates: bool | None = None
    #: The newest model in the stream for workers that start later.
    newest: Envelope | None = None
    unseen: list[str] = field(default_factory=list)


def inspect_federation(url: str, federation: str = "fluffle") -> FederationView:
    """Read the state of a federation from the broker. This takes a few seconds.

    Raises: UserError if the URL is invalid; BrokerUnreachable; AccessRefused.
    """
    names = Topology(federation)
    with open_session(url, names, "verify") as session:
        view = FederationView(session.where)
        view.updates = _depth(session, names.updates.name, view)
        view.rejected = _depth(session, names.rejected.name, view)
        view.led = _is_led(session, names.aggregator.name, view)
        if view.led is None and view.updates is not None:
            view.takes_updates = _is_led(session, names.updates.name, view)
        view.newest = _newest(session, names.latest_model.name, view)
    return view


def read_last_status(url: str, federation: str = "fluffle") -> RunStatus | None:
    """Returns the newest state of the run. The leader publishes this state for programs that show
    it. Returns None if the broker has no such state, or if this user may not read it.

    Raises: UserError if the URL is invalid; BrokerUnreachable; AccessRefused.
    """
    names = Topology(federation)
    statuses: list[RunStatus | None] = []
    with open_session(url, names, "status") as session:
        _read_end(
            session, names.status.name, lambda _, body: statuses.append(parse_run_status(body))
        )
    return next((status for status in reversed(statuses) if status is not None), None)


def _ask(
    session: Session, action: Callable[[BlockingChannel], None], last: bool = False
) -> str | None:
    """Like ``Session.ask``, but a missing answer counts as a refusal, too."""
    try:
        return session.ask(action, last)
    except NoAnswer as error:
        return str(error)


def _depth(session: Session, queue: str, view: FederationView) -> int | None:
    depths: list[int] = []
    refusal = _ask(session, count(queue, depths))
    if refusal is not None:
        view.unseen.append(f"{queue} ({refusal})")
    return depths[0] if depths else None


def _is_led(session: Session, queue: str, view: FederationView) -> bool | None:
    """Returns whether an aggregator holds the leader's lock; None if the broker does not tell."""
    consumers = 0

    def ask(channel: BlockingChannel) -> None:
        nonlocal consumers
        for _ in range(_LOOKS):
            consumers = channel.queue_declare(queue, passive=True).method.consumer_count
            if consumers:
                break
            session.connection.sleep(_LOOK_AGAIN_S)

    refusal = _ask(session, ask)
    if refusal is None:
        return consumers > 0
    if refusal.startswith("NOT_FOUND"):
        return False
    view.unseen.append(f"the leader ({refusal})")
    return None


def _newest(session: Session, stream: str, view: FederationView) -> Envelope | None:
    """Returns the newest model that arrived in time."""
    newest = NewestModelQueue()
    refusal, waiting, keeps_growing = _read_end(
        session,
        stream,
        lambda properties, body: newest.offer(message_properties.envelope(properties, body)),
    )
    if newest.envelope is None:
        if refusal is None and waiting:
            refusal = f"no model came within {_FIRST_S:.0f} s"
        if refusal is not None:
            view.unseen.append(f"the newest model ({refusal})")
    elif keeps_growing or refusal is not None:
        view.unseen.append(f"{NEWER} ({refusal or 'new ones keep arriving'})")
    return newest.envelope


class _StreamEnd(NamedTuple):
    #: Why the broker did not let the stream be read.
    refusal: str | None
    length: int
    #: Whether new messages keep arriving.
    keeps_growing: bool


def _read_end(
    session: Session, stream: str, see: Callable[[BasicProperties, bytes], object]
) -> _StreamEnd:
    """Read the last messages of a stream. After this call, the session can ask nothing more."""
    waiting = 0
    keeps_growing = False

    def read(channel: BlockingChannel) -> None:
        nonlocal waiting
        waiting = channel.queue_declare(stream, passive=True).method.message_count
        began = time.monotonic()
        until = began + _FIRST_S

        def on_message(
            _: object, method: Basic.Deliver, properties: BasicProperties, body: bytes
        ) -> None:
            nonlocal until, keeps_growing
            see(properties, body)
            channel.basic_ack(method.delivery_tag)
            until = time.monotonic() + _NEXT_S
            keeps_growing = until > began + _ALL_S

        channel.basic_qos(prefetch_count=1)
        channel.basic_consume(stream, on_message, arguments={"x-stream-offset": "last"})
        while not keeps_growing and (left_s := until - time.monotonic()) > 0:
            session.connection.process_data_events(time_limit=left_s)

    try:
        refusal = _ask(session, read, last=True)
    except ConnectionClosedByBroker as error:
        if error.reply_code != INTERNAL_ERROR:
            raise
        refusal = str(error.reply_text)  # RabbitMQ 3.10, while it is still making the stream
    return _StreamEnd(refusal, waiting, keeps_growing)
