"""The topology of a federation: the leader declares it, and repairs it if a part was deleted.

RabbitMQ does not report a deleted exchange or binding, so this object checks every few
seconds.

On some brokers, only the operators may declare queues and exchanges::

    declare ─┬─ done
             └─ 403 ─> check each, passively ──┬─ all exist: use them, and bind nothing
                                               ├─ 404 at the first time: give up, and report
                                               │  both; later: wait for the operators
                                               └─ 403: give up

A queue that an earlier release declared with fewer arguments is used as it is, so its messages
are kept. The events queue is deleted and made again, because events may be lost.
"""

import re
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

from pika import SelectConnection
from pika.channel import Channel
from pika.exceptions import ChannelClosedByBroker

from fluffle.broker.errors import AccessRefused
from fluffle.broker.rabbitmq.amqp.connection import Link
from fluffle.broker.rabbitmq.amqp.robust_channel import ACCESS_REFUSED, NOT_FOUND, RobustChannel
from fluffle.broker.topology import Queue, Topology

#: The time between two checks, in seconds.
_LOOK_S = 5.0


class Declarations:
    """Declares and checks the queues and exchanges of a federation, for one leader. Only the I/O
    threads of the leader's connections may use this object.
    """

    def __init__(self, topology: Topology) -> None:
        self.topology = topology
        #: The broker's answer if it did not allow this user to declare queues; otherwise None.
        self._refused: ChannelClosedByBroker | None = None
        #: Channels on which this object has tried to declare the queues, each with the queues that
        #: an earlier release had declared.
        self._tried: WeakKeyDictionary[Channel, set[str]] = WeakKeyDictionary()
        #: Queues with the arguments of an earlier release.
        self._earlier: set[str] = set()
        #: The last part of a queue's name -> waiting messages and consumers, as of the last check.
        self.depths: dict[str, tuple[int, int | None]] = {}
        #: Queues for which the last check reported no messages and no consumers, perhaps wrongly.
        self._empty: set[str] = set()
        #: How often the queues were declared: at the start, after a reconnect, or after a deletion.
        self.count = 0

    @property
    def are_others(self) -> bool:
        """Whether the operators must declare the queues, because the leader's user may not."""
        return self._refused is not None

    def forget_refusal(self) -> None:
        """Forget that the broker refused a declaration, so that the next channel tries again. A new
        attempt can succeed if the user's permissions have changed. For example, if the broker loses
        all its data, permissions disappear before the connection ends.
        """
        self._refused = None

    def declare(self, channel: Channel) -> None:
        """Declare all exchanges and shared queues of a federation. Existing ones do not change."""
        if self._refused is not None:
            self.look(channel)
            return
        self._tried[channel] = {*self._earlier}
        for exchange, kind in self.topology.exchanges.items():
            channel.exchange_declare(exchange, kind, durable=True)
        for queue in self.topology.shared:
            arguments = dict(queue.arguments)
            if queue.name in self._earlier and queue.may_be_lost:
                self._earlier.remove(queue.name)
                channel.queue_delete(queue.name)
            elif queue.name in self._earlier:
                arguments = queue.earlier
            channel.queue_declare(queue.name, durable=True, arguments=arguments)
        self._bind(channel)

    def declare_also(self, channel: Channel, queue: Queue) -> None:
        """Declare a queue that only some federations need."""
        if self._refused is not None:
            channel.queue_declare(queue.name, passive=True)
            return
        self._tried.setdefault(channel, set())
        channel.queue_declare(queue.name, durable=True, arguments=dict(queue.arguments))
        channel.queue_bind(queue.name, queue.exchange, queue.key)

    def look(self, channel: Channel) -> None:
        """Check that all queues and exchanges exist, and count the messages in each queue.

        Bindings cannot be checked, so they are made again if the user has the permission.
        """
        for exchange in self.topology.exchanges:
            channel.exchange_declare(exchange, passive=True)
        for queue in self.topology.shared:
            channel.queue_declare(queue.name, passive=True, callback=self._record_depth)
        if self._refused is None:
            self._bind(channel)

    def _record_depth(self, frame: Any) -> None:
        method = frame.method
        prefix = f"{self.topology.federation}."
        name = str(method.queue).removeprefix(prefix)
        # RabbitMQ answers "0 messages, 0 consumers" for a quorum queue that does not answer within
        # 0.25 s. So believe this answer only if the next check gets it, too.
        empty = not method.message_count and not method.consumer_count
        if empty and name in self.depths and name not in self._empty:
            self._empty.add(name)
            return
        if not empty:
            self._empty.discard(name)
        self.depths[name] = method.message_count, method.consumer_count

    def broken(
        self, channel: Channel, error: ChannelClosedByBroker, link: Link, stood: bool
    ) -> bool:
        """Handle a refusal by the broker; returns whether the refusal was expected. A refusal is
        expected if only the operators may declare queues, or if an earlier release declared the
        queue with other arguments.

        stood: whether the owner of the closed channel has had a working channel before.
        """
        mismatch = re.search(r"inequivalent arg '[^']+' for queue '([^']+)'", error.reply_text)
        for queue in self.topology.shared:
            if mismatch and queue.name == mismatch[1] and (queue.newer or queue.may_be_lost):
                self._earlier.add(queue.name)
                return queue.may_be_lost or queue.name not in self._tried.get(channel, ())
        if error.reply_code == ACCESS_REFUSED and channel in self._tried:
            if self._refused is None:
                self._refused = error
                link.inform(
                    "this user has no right to create queues, so the run uses the queues that the "
                    "broker's operators created"
                )
            return True
        if error.reply_code == NOT_FOUND and self._refused is not None and not stood:
            link.fail(
                AccessRefused(
                    "RabbitMQ refused a permission that Fluffle needs "
                    f"({self._refused.reply_text}), and a queue or exchange is missing "
                    f"({error.reply_text}). Ask the broker's operators to create what is missing: "
                    "`fluffle broker definitions --declared` writes a file for them"
                )
            )
            return True
        return False

    def _bind(self, channel: Channel) -> None:
        """Bind all shared queues to their exchanges. Existing bindings stay."""
        for exchange, queue, key in self.topology.bindings:
            channel.queue_bind(queue, exchange, key)


class OptionalQueue:
    """Declares a queue without which runs also work, if the user has the permission. Otherwise, the
    broker's operators must declare the queue.
    """

    def __init__(self, queue: Queue) -> None:
        self._queue = queue
        #: The connections on which the broker did not allow the user to declare the queue. On the
        #: next connection, the leader tries again.
        self.refused_on: WeakSet[SelectConnection] = WeakSet()

    def declare(self, channel: Channel) -> str:
        """Declare the queue, its exchange and their binding. Returns the queue's name."""
        queue = self._queue
        if channel.connection not in self.refused_on:
            channel.exchange_declare(queue.exchange, "direct", durable=True)
            channel.queue_declare(queue.name, durable=True, arguments=dict(queue.arguments))
            channel.queue_bind(queue.name, queue.exchange, queue.key)
        return queue.name

    def broken(
        self, channel: Channel, error: ChannelClosedByBroker, link: Link, stood: bool
    ) -> bool:
        """Handle a closed channel. Returns True if this user may not declare the queue."""
        if error.reply_code != ACCESS_REFUSED or channel.connection in self.refused_on:
            return False
        self.refused_on.add(channel.connection)
        return True


class TopologyRepair(RobustChannel):
    """Keeps the federation's queues and exchanges in place. If a queue or exchange is missing, the
    broker closes this channel, and the next channel declares the missing object again.
    """

    def __init__(self, link: Link, declarations: Declarations) -> None:
        super().__init__(link, declarations)
        self._declarations = declarations

    def link_up(self) -> None:
        """Open the channel on the new connection, and try again to declare everything."""
        self._declarations.forget_refusal()
        super().link_up()

    def opened(self, channel: Channel) -> None:
        """Declare the federation's queues and exchanges on a new channel."""
        self._declarations.declare(channel)
        channel.basic_qos(callback=lambda _frame: self._declared(channel))

    def _declared(self, channel: Channel) -> None:
        """Called when the broker has accepted all declarations: begin the regular checks."""
        self._declarations.count += 1
        self.backoff.reset()
        self.mark_working()
        self.link.later(_LOOK_S, lambda: self._poll_topology(channel))

    def _poll_topology(self, channel: Channel) -> None:
        if channel.is_open:
            self._declarations.look(channel)
            self.link.later(_LOOK_S, lambda: self._poll_topology(channel))
