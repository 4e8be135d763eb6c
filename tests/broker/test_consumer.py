"""A consumer changes its limits without returning more messages to the broker than it must."""

import pytest

from fluffle.broker.rabbitmq.amqp.consumer import Consumer
from fluffle.broker.rabbitmq.broker import RabbitMQBroker
from fluffle.broker.topology import Topology

pytestmark = pytest.mark.rabbitmq


def test_limits_that_change_while_the_channel_opens_return_no_message(
    fragile, federation, ports, update
):
    broker = RabbitMQBroker(fragile.url, federation)
    link = ports.leader(broker)._consuming
    worker = ports.worker(broker)
    for name in "abc":
        worker.submit(update(name))

    def queue(_channel):
        with link.changed:
            consumer.set_prefetch(8, 8)
        return Topology(federation).updates.name

    consumer = Consumer(link, queue, 1)
    link.attach(consumer.link_up)
    with link.changed:
        got = [link.changed.wait_for(consumer.take, 20) for _ in "abc"]
    assert [(one.envelope.message_id, one.delivery_count) for one in got] == [(n, 0) for n in "abc"]
