"""A consumer changes its limits without returning more messages to the broker than it must."""

import pytest

from fluffle.broker.rabbitmq.amqp.consumer import Consumer
from fluffle.broker.rabbitmq.broker import RabbitMQBroker
from fluffle.broker.rabbitmq.turn_consumer import TurnConsumer
from fluffle.broker.topology import DELIVERY_LIMIT, Topology

pytestmark = pytest.mark.rabbitmq


@pytest.mark.nightly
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


def test_a_message_for_a_cancelled_subscription_returns_to_the_broker(
    fragile, federation, ports, update
):
    broker = RabbitMQBroker(fragile.url, federation)
    link = ports.leader(broker)._consuming
    ports.worker(broker).submit(update("a"))
    queue = Topology(federation).updates.name

    class Pausing(TurnConsumer):
        def _arrived(self, *delivery):
            self._pause(True)  # as if the message was under way when the worker paused
            super()._arrived(*delivery)
            link.attach(other.link_up)

    paused, other = Pausing(link, queue, 1), TurnConsumer(link, queue, 1)
    link.attach(paused.link_up)
    with link.changed:
        got = link.changed.wait_for(other.take, 20)
        assert paused.take() is None
    assert got.envelope.message_id == "a"


def test_a_message_that_is_given_back_has_not_failed_if_the_broker_can_tell(
    rabbitmq, federation, ports, update
):
    broker = RabbitMQBroker(rabbitmq.url, federation)
    leader = ports.leader(broker)
    link = leader._consuming
    can_tell = tuple(map(int, link.server_version.split(".")[:2])) >= (4, 3)
    leader.assign([update("a")], 600.0)
    consumer = TurnConsumer(link, Topology(federation).assignments.name, 1)
    link.attach(consumer.link_up)
    for _ in range(2 * DELIVERY_LIMIT if can_tell else 2):
        with link.changed:
            got = link.changed.wait_for(consumer.take, 60)
            assert got.envelope.message_id == "a"
            consumer.give_back(got)
