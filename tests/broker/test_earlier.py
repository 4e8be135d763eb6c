"""A federation that an earlier release has declared."""

from collections.abc import Callable
from contextlib import closing

import pytest

from fluffle.broker import Envelope
from tests.broker.conftest import PATIENCE_S, Ports, RabbitMQHarness

pytestmark = [pytest.mark.rabbitmq, pytest.mark.slow]


def test_its_rejected_messages_stay_where_they_are(
    rabbit: RabbitMQHarness,
    ports: Ports,
    update: Callable[[str], Envelope],
    until: Callable[[Callable[[], bool]], None],
) -> None:
    # Given their queue as it was declared before it had a delivery limit
    queue = rabbit.topology.rejected
    arguments = {k: v for k, v in queue.arguments.items() if k != "x-delivery-limit"}
    with closing(rabbit.connect()) as connection:
        connection.channel().queue_declare(queue.name, durable=True, arguments=arguments)
    # When an aggregator of this release leads
    leader = ports.leader(rabbit.broker)
    leader.consume(1)
    ports.worker(rabbit.broker).submit(update("one"))
    delivery = leader.receive(PATIENCE_S)
    assert delivery is not None
    leader.reject(delivery, "late")
    # Then what it rejects lies there
    found: list[Envelope] = []
    until(lambda: bool(found.extend(rabbit.rejected()) or found))
    assert [envelope.message_id for envelope in found] == ["one"]
