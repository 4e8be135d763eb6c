"""What a publisher makes of the broker's answers."""

import threading
from contextlib import closing

from pika.frame import Method
from pika.spec import Basic

from fluffle.broker.rabbitmq.amqp.base_port import ConnectionSettings
from fluffle.broker.rabbitmq.amqp.connection import Link
from fluffle.broker.rabbitmq.amqp.credentials import Refusals
from fluffle.broker.rabbitmq.amqp.publisher import Publisher
from fluffle.broker.topology import Topology


def test_the_confirm_of_an_event_says_nothing_of_what_waits_for_its_queue(said: list[str]) -> None:
    # Given a sender that has said that its updates find no queue, and asks ever more rarely
    hosts = ConnectionSettings(
        "amqp://user:secret@127.0.0.1/", Topology(), None, 1.0, 20
    ).credentials("site")
    link = Link(hosts, "site", lambda error: None, threading.Condition(), Refusals())
    with closing(link._loop):  # the link is never opened
        publisher = Publisher(link, lambda channel: None, None, lambda: None)
        publisher.report_missing("no queue receives messages")
        pauses = [publisher._refusals.next() for _ in range(10)]
        # When the broker has taken an event, which nobody waits for
        publisher._answered(Method(1, Basic.Ack(delivery_tag=1)))
    # Then neither is over
    assert said == ["site: no queue receives messages"]
    assert publisher._refusals.next() >= pauses[-1] / 2
