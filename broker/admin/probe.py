"""A probe of a broker: whether it answers, its version, and what this user may do.

The probe leaves nothing on the broker: its exclusive queues disappear with its connection, and
its messages reach no queue.
"""

import re
from collections.abc import Callable
from dataclasses import dataclass, replace

from pika.adapters.blocking_connection import BlockingChannel

from fluffle.base.sizes import MIB
from fluffle.broker.admin.session import NoAnswer, Session, count, open_session
from fluffle.broker.rabbitmq.amqp.pika_internals import server_properties
from fluffle.broker.topology import Queue, Topology
from fluffle.schemas.codec import MAX_MESSAGE_BYTES

#: The largest message that RabbitMQ 4 accepts by default.
COMMON_LIMIT = 16 * MIB
#: A routing key to which no queue is bound.
_NOBODY = "doctor"


@dataclass(frozen=True)
class BrokerProbe:
    """What a short test has found out about a broker."""

    where: str
    user: str
    version: str
    #: Whether the federation exists, because an aggregator has led here.
    federation: bool
    may_train: bool
    may_lead: bool
    #: The number of updates that wait for the aggregator. None if there is no federation, or if
    #: this user has no permission to see the number (from RabbitMQ 4.3 on).
    waiting: int | None
    #: The size of the largest allowed message in bytes; None if the broker has not reported it.
    largest_message: int | None
    #: Whether a message of 16 MiB and one byte was accepted.
    takes_large: bool
    #: Whether a message of the requested size was accepted; None if not requested or not known.
    takes_asked: bool | None = None


def probe(url: str, federation: str = "fluffle", size: int = 0) -> BrokerProbe:
    """Test whether Fluffle can use a broker. The test takes a few seconds at most.

    size: also test whether the broker accepts a message of this many bytes.
    Raises: UserError if the URL is invalid; BrokerUnreachable; AccessRefused.
    """
    names = Topology(federation)
    with open_session(url, names, "doctor") as session:
        findings = _probe_session(session, names)
        return _try_size(session, names, findings, size) if size else findings


def _try_size(session: Session, names: Topology, seen: BrokerProbe, size: int) -> BrokerProbe:
    """Test whether the broker accepts a message of this size. No queue receives the message. The
    broker checks the size first, even if the exchange does not exist.
    """
    if size > MAX_MESSAGE_BYTES:  # RabbitMQ 4 ends the connection after such a message
        return replace(seen, takes_asked=False)
    if seen.largest_message is not None:
        return replace(seen, takes_asked=size <= seen.largest_message)
    try:
        refusal = session.ask(_publish(names.submit, bytes(size)), last=True)
    except NoAnswer:
        return seen
    limit = _limit_in(refusal)
    return replace(seen, takes_asked=limit is None, largest_message=limit)


def _limit_in(refusal: str | None) -> int | None:
    limit = re.search(r"max size (\d+)", refusal or "")
    return int(limit[1]) if limit else None


def _probe_session(session: Session, names: Topology) -> BrokerProbe:
    ask = session.ask
    user = session.user
    depths: list[int] = []
    # RabbitMQ 4.3 hides queues from users without any permission on them. To such a user, there
    # seems to be no federation.
    refusals = [ask(count(names.updates.name, depths))]
    refusals += [ask(_exists(exchange)) for exchange in names.exchanges]
    exists = None in refusals
    submits = exists and ask(_publish(names.submit, b"")) is None
    mailboxes = (names.mailbox(name) for name in (user, "worker-doctor", "evaluator-doctor"))
    receives = any(ask(_declare(mailbox)) is None for mailbox in mailboxes)
    model = names.global_model
    kind = names.exchanges[model]
    if exists:
        leads = ask(lambda c: c.exchange_declare(model, kind, durable=True)) is None
        # On brokers where only the operators declare queues, a user that may issue turns can lead.
        leads = leads or ask(_publish(names.assign, b"")) is None
    else:
        # Test the permission by deleting an exchange that does not exist. The broker allows this
        # only to a user who may also make the exchange.
        leads = ask(lambda c: c.exchange_delete(names.dead_letter, if_unused=True)) is None
    largest = None
    takes_large = False
    if exists and (submits or leads):
        large = _publish(names.submit if submits else names.assign, bytes(COMMON_LIMIT + 1))
        refusal = ask(large)
        takes_large = refusal is None
        largest = _limit_in(refusal)
    return BrokerProbe(
        where=session.where,
        user=user,
        version=str(server_properties(session.connection).get("version", "?")),
        federation=exists,
        may_train=receives and (submits or not exists),
        may_lead=leads,
        waiting=depths[0] if depths else None,
        largest_message=largest,
        takes_large=takes_large,
    )


def _exists(exchange: str) -> Callable[[BlockingChannel], None]:
    return lambda channel: channel.exchange_declare(exchange, passive=True)


def _publish(exchange: str, body: bytes) -> Callable[[BlockingChannel], None]:
    return lambda channel: channel.basic_publish(exchange, _NOBODY, body)


def _declare(queue: Queue) -> Callable[[BlockingChannel], None]:
    return lambda channel: channel.queue_declare(
        queue.name, exclusive=True, arguments=dict(queue.arguments)
    )
