"""Queues that the first release (commit 26beb61) has declared, and what lies in them."""

from collections.abc import Callable
from contextlib import closing
from urllib.parse import urlsplit

import pika
import pytest

from fluffle.broker import Envelope
from fluffle.broker.errors import AccessRefused
from fluffle.broker.rabbitmq.broker import RabbitMQBroker
from tests.broker.conftest import PATIENCE_S, Ports, RabbitMQHarness

pytestmark = pytest.mark.rabbitmq

MIB = 1024**2


def as_declared_then(federation: str) -> dict[str, tuple[str, str, dict[str, object]]]:
    """Exchange, key and arguments of each queue, as ``broker/topology.py`` had them."""
    limit = {"x-queue-type": "quorum", "x-delivery-limit": 20}
    return {
        "updates.rejected": (
            *("dead-letter", "rejected"),
            {"x-queue-type": "quorum", "x-max-length-bytes": 2048 * MIB},
        ),
        "updates": (
            *("submit", "updates"),
            {
                **limit,
                "x-dead-letter-exchange": f"{federation}.dead-letter",
                "x-dead-letter-routing-key": "rejected",
                "x-dead-letter-strategy": "at-least-once",
                "x-overflow": "reject-publish",
                "x-max-length-bytes": 4096 * MIB,
            },
        ),
        "events": (
            *("submit", "events"),
            {"x-queue-type": "classic", "x-max-length": 10_000, "x-message-ttl": 60_000},
        ),
        "assignments": ("assign", "assignments", limit),
        "latest-model": (
            *("global-model", ""),
            {
                "x-queue-type": "stream",
                "x-max-length-bytes": 64 * MIB,
                "x-stream-max-segment-size-bytes": 16 * MIB,
            },
        ),
    }


@pytest.fixture
def earlier(rabbit: RabbitMQHarness) -> RabbitMQHarness:
    """A broker on which a run of the first release was."""
    names = rabbit.topology
    with closing(rabbit.connect()) as connection:
        channel = connection.channel()
        for exchange, kind in names.exchanges.items():
            channel.exchange_declare(exchange, kind, durable=True)
        for queue, (exchange, key, arguments) in as_declared_then(names.federation).items():
            name = f"{names.federation}.{queue}"
            channel.queue_declare(name, durable=True, arguments=arguments)
            channel.queue_bind(name, f"{names.federation}.{exchange}", key)
    return rabbit


def test_an_aggregator_goes_on_with_them_and_what_lies_there_arrives(
    earlier: RabbitMQHarness, ports: Ports, update: Callable[[str], Envelope]
) -> None:
    # Given an update that was confirmed, and is not counted yet
    ports.worker(earlier.broker).submit(update("before"))
    # When an aggregator of this release leads
    leader = ports.leader(earlier.broker)
    leader.consume(10)
    worker = ports.worker(earlier.broker, "w2")
    worker.submit(update("after"))
    worker.emit(update("shown"))
    # Then that update arrives, and so does whatever is sent now
    found = {}
    while len(found) < 3 and (delivery := leader.receive(PATIENCE_S)):
        found[delivery.envelope.message_id] = delivery.is_event
    assert found == {"before": False, "after": False, "shown": True}
    # And events no longer go with one node
    with closing(earlier.connect()) as connection:
        events = earlier.topology.events
        connection.channel().queue_declare(
            events.name, durable=True, arguments=dict(events.arguments)
        )


def test_a_user_of_the_first_release_is_told_which_command_gives_its_rights(
    rabbit: RabbitMQHarness, ports: Ports
) -> None:
    # Given an aggregator's user as ``fluffle broker users`` made it then
    name = rabbit.topology.federation
    shared = "global-model|latest-model|assign|assignments|updates|events|dead-letter"
    rights = (
        rf"^{name}\.({shared}|updates\.rejected|submit|aggregator)$",
        rf"^{name}\.({shared}|updates\.rejected)$",
        rf"^{name}\.({shared}|submit)$",
    )
    rabbit.node.ctl("add_user", name, "word")
    rabbit.node.ctl("set_permissions", "-p", "/", name, *rights)
    where = urlsplit(rabbit.node.url)
    broker = RabbitMQBroker(f"amqp://{name}:word@{where.hostname}:{where.port}", name)
    with pytest.raises(AccessRefused, match="run `fluffle broker users` again"):
        ports.leader(broker)
    rabbit.node.ctl("delete_user", name)


@pytest.mark.slow
def test_one_that_could_lose_updates_is_refused_and_kept(
    rabbit: RabbitMQHarness, ports: Ports
) -> None:
    # Given a queue for updates that drops the oldest where it is full
    name = rabbit.topology.updates.name
    with closing(rabbit.connect()) as connection:
        connection.channel().queue_declare(
            name, durable=True, arguments={"x-queue-type": "quorum", "x-max-length": 3}
        )
    with pytest.raises(Exception, match="Choose another --federation"):
        ports.leader(rabbit.broker)
    with closing(rabbit.connect()) as connection:
        assert isinstance(connection.channel().queue_declare(name, passive=True), pika.frame.Method)
