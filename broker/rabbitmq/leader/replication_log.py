"""``Log`` over RabbitMQ: a stream that can be read from any place. Only the leader appends.

A stream is replicated to all nodes of a cluster, and confirms a message when a majority has it. The
broker does not sync a stream to the disks, so a loss of power on all nodes can lose the last
messages.
"""

from collections.abc import Callable, Iterable

from fluffle.broker.rabbitmq.amqp.base_port import wait_for
from fluffle.broker.rabbitmq.amqp.consumer import Consumer
from fluffle.broker.rabbitmq.leader.context import LeaderContext
from fluffle.broker.rabbitmq.leader.topology_repair import OptionalQueue
from fluffle.broker.transport import Envelope

#: How many received messages may wait in memory.
_AHEAD = 32


class RabbitMQLog:
    """The log of one federation's ledger."""

    def __init__(self, lead: LeaderContext, after: int, check: Callable[[], None]) -> None:
        """after: the place of the last message to skip.
        check: a function that is called while a reader waits, and may raise an error to end the
        wait. An aggregator can also read the log while it does not lead.
        """
        self._log = lead.topology.ledger
        self._check = check
        declaration = OptionalQueue(self._log)
        self._publisher = lead.publisher(declaration.declare, declaration)
        self._reader = Consumer(
            lead.consuming,
            declaration.declare,
            _AHEAD,
            # The stream was deleted. When it is made again, read the new stream from its start.
            on_cancelled=lambda: self._reader.go_on_after(-1),
            declares=declaration,
        )
        self._reader.go_on_after(after)
        lead.consuming.attach(self._reader.link_up)

    def read(self, timeout_s: float) -> tuple[int, Envelope] | None:
        """Returns the next message and its place in the stream; None after ``timeout_s``."""
        with self._reader.link.changed:
            delivery = wait_for(
                self._reader.link.changed, self._check, self._reader.take, timeout_s
            )
            if delivery is None:
                return None
            self._reader.ack(delivery)
            place = self._reader.offset or 0
            self._reader.go_on_after(place)
        return place, delivery.envelope

    def append(self, messages: Iterable[Envelope]) -> None:
        """Append messages; returns when the broker has confirmed them. Only for the leader."""
        self._publisher.publish(self._log.route, messages)
