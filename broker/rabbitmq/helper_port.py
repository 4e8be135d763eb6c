"""The queues between an aggregator and the helper of secure aggregation, used from both sides."""

from functools import partial

from pika.channel import Channel

from fluffle.broker.rabbitmq.amqp.base_port import ConnectionSettings, Port
from fluffle.broker.rabbitmq.amqp.consumer import Consumer
from fluffle.broker.rabbitmq.amqp.publisher import Publisher
from fluffle.broker.rabbitmq.leader.context import LeaderContext
from fluffle.broker.transport import Delivery, Envelope


class RabbitMQHelperPort(Port):
    """A helper's two connections to the broker. ``HelperPort`` describes the methods.

    The helper only reads requests and writes answers, and declares no queues. Until an aggregator
    has declared the queues, the broker closes the helper's channels with code 404, and the helper
    opens them again.
    """

    def __init__(self, settings: ConnectionSettings) -> None:
        """Raises: BrokerUnreachable, AccessRefused."""
        super().__init__(settings, "helper")
        find = partial(Channel.exchange_declare, exchange=self._topology.helper, passive=True)
        self._publisher = Publisher(self._publishing, find, self.user, self._check)
        self._requests = Consumer(self._consuming, lambda _: self._topology.unmask.name, 1)
        self._publishing.attach(self._publisher.link_up)
        self._consuming.attach(self._requests.link_up)

    def receive(self, timeout_s: float) -> Delivery | None:
        return self._wait_for(self._requests.take, timeout_s)

    def answer(self, envelope: Envelope) -> None:
        self._publisher.publish(self._topology.masks.route, [envelope])

    def ack(self, delivery: Delivery) -> None:
        self._requests.ack(delivery)


class HelperQueues:
    """Sends a leader's requests, and receives the masks. The first request declares the queues."""

    def __init__(self, lead: LeaderContext) -> None:
        self._lead = lead
        self._masks = Consumer(lead.consuming, self._make_helpers, 1)
        self._asking: Publisher | None = None

    def ask(self, envelope: Envelope, expires_s: float | None = None) -> None:
        """Send a request to the helper; returns when it is confirmed."""
        with self._lead.changed:
            self._lead.check()
            if self._asking is None:
                self._asking = self._lead.publisher(self._make_helpers)
                self._lead.lock.follow(self._masks)
        self._asking.publish(self._lead.topology.unmask.route, [envelope], expires_s)

    def receive(self, timeout_s: float) -> Envelope | None:
        """Returns the helper's next answer; None after ``timeout_s``.

        The answer is acked at once. If the aggregator loses an answer, it repeats the request.
        """
        delivery = self._lead.wait_for(self._masks.take, timeout_s)
        if delivery is None:
            return None
        self._masks.ack(delivery)
        return delivery.envelope

    def _make_helpers(self, channel: Channel) -> str:
        """Declare the queues; returns the name of the queue with the answers."""
        names = self._lead.topology
        declarations = self._lead.declarations
        channel.exchange_declare(
            names.helper, "direct", durable=True, passive=declarations.are_others
        )
        if not declarations.are_others:
            declarations.declare_also(channel, names.unmask)
        declarations.declare_also(channel, names.masks)
        return names.masks.name
