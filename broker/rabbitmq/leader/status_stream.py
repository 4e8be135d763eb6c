"""The board: a short stream on which a leader publishes the state of its run.

Readers of the board remove nothing, and need only the permission to read this stream. The leader
never waits for the board. If the broker refuses a message, the message is lost.
"""

from pika.channel import Channel
from pika.exceptions import ChannelClosedByBroker
from pika.spec import BasicProperties

from fluffle.broker.rabbitmq.amqp.connection import Link
from fluffle.broker.rabbitmq.amqp.robust_channel import (
    ACCESS_REFUSED,
    PRECONDITION_FAILED,
    RobustChannel,
)
from fluffle.broker.rabbitmq.leader.topology_repair import OptionalQueue
from fluffle.broker.topology import Topology


class StatusStream(RobustChannel):
    """Publishes the state of a run for programs that show it. The board has its own channel, so
    that a refusal by the broker does not affect other messages.
    """

    def __init__(self, link: Link, topology: Topology) -> None:
        super().__init__(link)
        self._stream = topology.status
        self._declaration = OptionalQueue(self._stream)

    def show(self, body: bytes) -> None:
        """Publish this state if there is a connection. Returns at once. Any thread may call it."""
        sent_as = BasicProperties(content_type="application/json", type="glimpse", app_id="fluffle")

        def send() -> None:
            if channel := self.open_channel:
                channel.basic_publish(*self._stream.route, body, sent_as)

        self.link.call(send)

    def opened(self, channel: Channel) -> None:
        """Declare the stream with the run's state."""
        self._declaration.declare(channel)
        channel.basic_qos(callback=lambda _frame: self.backoff.reset())

    def broken(self, channel: Channel, error: ChannelClosedByBroker) -> bool:
        """Handle a refusal by the broker. The run continues without publishing its state."""
        refused_on = self._declaration.refused_on
        if error.reply_code in (ACCESS_REFUSED, PRECONDITION_FAILED):
            if channel.connection not in refused_on:
                self.link.inform(
                    f"this user has no right to create the stream {self._stream.name}: "
                    "fluffle watch --broker shows this run only if the broker's operators create "
                    "the stream"
                )
            else:
                self.close()
            refused_on.add(channel.connection)
        return True
