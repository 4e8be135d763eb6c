"""What all parts of a leader use: its connections, its lock and the topology."""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from pika.channel import Channel

from fluffle.broker.rabbitmq.amqp.base_port import wait_for
from fluffle.broker.rabbitmq.amqp.channel_request import ChannelRequest, Command
from fluffle.broker.rabbitmq.amqp.connection import Link
from fluffle.broker.rabbitmq.amqp.consumer import Consumer
from fluffle.broker.rabbitmq.amqp.publisher import Publisher
from fluffle.broker.rabbitmq.amqp.robust_channel import Declarer
from fluffle.broker.rabbitmq.leader.election import LeaderLock
from fluffle.broker.rabbitmq.leader.topology_repair import Declarations
from fluffle.broker.topology import Queue, Topology
from fluffle.broker.transport import Envelope

#: How long to wait, in seconds, until the broker shows who leads, also on a slow network.
ANSWER_S = 15.0


@dataclass(frozen=True)
class LeaderContext:
    """What the leader's queues and streams share: connections, topology and the leader's lock."""

    consuming: Link
    publishing: Link
    topology: Topology
    declarations: Declarations
    lock: LeaderLock
    #: The user in the messages' properties.
    user: str | None
    #: A function that a waiting caller calls. The function raises an error if the wait must end,
    #: for example because this port does not lead. The caller holds ``changed``.
    check: Callable[[], None]

    @property
    def changed(self) -> threading.Condition:
        """The consuming connection's lock, on which threads wait for changes."""
        return self.consuming.changed

    def wait_for[T](self, find: Callable[[], T], timeout_s: float) -> T:
        """As ``changed.wait_for``. Raises: the errors of ``check``."""
        return wait_for(self.changed, self.check, find, timeout_s)

    def request(self, command: Command) -> bool:
        """Send a command, and wait for the answer, also through an outage. Returns False if the
        user lacks the right, or the broker the object. Raises: the errors of ``check``.
        """
        request = ChannelRequest(self.consuming, command)
        with self.changed:
            self.lock.follow(request)
            try:
                wait_for(self.changed, self.check, lambda: request.is_granted is not None, None)
            finally:
                self.lock.unfollow(request)
        return bool(request.is_granted)

    def publisher(
        self, prepare: Callable[[Channel], object], declares: Declarer | None = None
    ) -> Publisher:
        """Returns a new ``Publisher`` on the publishing connection."""
        publisher = Publisher(self.publishing, prepare, self.user, self.check, declares)
        self.publishing.attach(publisher.link_up)
        return publisher

    def consumer(self, queue: str, prefetch: int, **more: Any) -> Consumer:
        """Returns a ``Consumer`` of this queue. The consumer declares the topology on each new
        channel. more: further arguments of ``Consumer``.
        """

        def prepare(channel: Channel) -> str:
            self.declarations.declare(channel)
            return queue

        return Consumer(self.consuming, prepare, prefetch, declares=self.declarations, **more)

    def reader(self, stream: Queue, see: Callable[[Envelope], object]) -> Consumer:
        """Returns a ``Consumer`` that reads a stream, beginning with its last messages."""

        def subscribed() -> None:
            with self.changed:
                self.changed.notify_all()

        last = {"x-stream-offset": "last"}
        return self.consumer(stream.name, 1, arguments=last, on_message=see, on_ready=subscribed)

    @contextmanager
    def following(self, reader: Consumer) -> Iterator[None]:
        """Inside this context, ``changed`` is held. The reader is open while this port leads."""
        with self.changed:
            self.lock.follow(reader)
            try:
                self.wait_for(lambda: reader.has_worked, ANSWER_S)
                yield
            finally:
                self.lock.unfollow(reader)
