"""Brings the leader's replies to a site. The site binds a queue to ``Topology.replies`` with a key
of its choice, and names the key in its messages' property ``reply_to``. A reply may be lost.
"""

import secrets
from collections.abc import Callable
from contextlib import suppress

from pika.channel import Channel
from pika.exceptions import ChannelClosedByBroker

from fluffle.broker.rabbitmq.amqp.connection import Link
from fluffle.broker.rabbitmq.amqp.consumer import Consumer
from fluffle.broker.rabbitmq.amqp.message_properties import properties
from fluffle.broker.rabbitmq.amqp.robust_channel import ACCESS_REFUSED, RobustChannel
from fluffle.broker.topology import Topology
from fluffle.broker.transport import Envelope
from fluffle.schemas import DecodeError
from fluffle.schemas.messages import Rejection


class ReplySender(RobustChannel):
    """The leader's side. It has its own channel, because runs also work without the exchange."""

    def __init__(self, link: Link, topology: Topology, user: str | None) -> None:
        super().__init__(link)
        self._exchange = topology.replies
        self._user = user
        self._may_declare = True

    def send(self, key: str, reply: Envelope) -> None:
        """Publish a reply if there is a connection. Returns at once. Any thread may call it."""
        sent_as = properties(reply, user=self._user)

        def publish() -> None:
            if channel := self.open_channel:
                channel.basic_publish(self._exchange, key, reply.body, sent_as)

        self.link.call(publish)

    def link_up(self) -> None:
        """Try again to declare the exchange, because the user's rights may have changed."""
        self._may_declare = True
        super().link_up()

    def opened(self, channel: Channel) -> None:
        """Declare the exchange, unless only the broker's operators may."""
        if self._may_declare:
            channel.exchange_declare(self._exchange, "direct", durable=True)

    def broken(self, channel: Channel, error: ChannelClosedByBroker) -> bool:
        """Handle a refusal by the broker. The run continues without this reply."""
        if not self._may_declare:
            self.report_missing(
                f"a client is not told why its message was rejected ({error.reply_text}). Give the "
                "broker's operators a new file from `fluffle broker definitions --declared`"
            )
        self._may_declare &= error.reply_code != ACCESS_REFUSED
        return True


class ReplyReceiver(Consumer):
    """A site's side."""

    def __init__(
        self, link: Link, topology: Topology, site: str, hear: Callable[[Rejection], object]
    ) -> None:
        super().__init__(link, self._declare, 1, on_message=self._receive, on_ready=self._settled)
        #: It outlives the queue, so that a reply also arrives after a reconnect.
        self.key = secrets.token_hex(8)
        #: Whether the queue is bound, or the broker has said that it cannot be.
        self.is_settled = False
        self._topology = topology
        self._site = site
        self._hear = hear

    def try_again(self) -> None:
        """Bind the queue if this has failed so far. Any thread may call this method."""
        with self.link.changed:
            if not self.open_channel:
                self.is_settled = False
                self.link.call(self.open)

    def lost(self, error: BaseException) -> None:
        """The queue has ended with its subscription."""
        self.is_settled = False
        super().lost(error)

    def broken(self, channel: Channel, error: ChannelClosedByBroker) -> bool:
        """Without the exchange, a right or room for a queue, stay closed until the next message."""
        self.close()
        self._settled()
        return True

    def _declare(self, channel: Channel) -> str:
        name = self._topology.mailbox(self._site).name
        channel.exchange_declare(self._topology.replies, passive=True)
        kind = {"x-queue-type": "classic"}
        channel.queue_declare(name, exclusive=True, auto_delete=True, arguments=kind)
        channel.queue_bind(name, self._topology.replies, self.key)
        return name

    def _settled(self) -> None:
        with self.link.changed:
            self.is_settled = True
            self.link.changed.notify_all()

    def _receive(self, reply: Envelope) -> None:
        with suppress(DecodeError):
            if isinstance(message := reply.message(), Rejection):
                self._hear(message)
