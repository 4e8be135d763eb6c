"""The leader's lock: one queue decides which aggregator leads. The queue's active consumer receives
the probes, and leads.

The queue has a single active consumer: the broker delivers messages to only one of the queue's
consumers. When this consumer is gone, the broker delivers to the next consumer, even if a node
died. Other kinds of locks would not work. With Khepri (RabbitMQ 4.2 and later), an exclusive queue
stays locked after the node of its connection has died. In RabbitMQ 3.10 to 4.3, a quorum queue
accepts further consumers beside an exclusive one.

The broker does not tell a consumer whether this consumer is the active one. To find out, the leader
and all candidates send probes through the queue. An aggregator that receives any probe is the
active consumer::

    resting    -- seek ----------------------------> seeking: subscribe, and send probes
    seeking    -- a probe arrives -----------------> leading: the followers open
    seeking    -- a probe is confirmed, but does
                  not arrive in time --------------> refused: another leads; continue to seek, and
                                                     subscribe again from time to time, because
                                                     the broker may have lost this consumer
    seeking    -- rest ----------------------------> resting: unsubscribe, so that others can lead
    leading    -- its own probe is confirmed, but
                  does not arrive in time ---------> seeking, subscribed again: the broker serves
                                                     another consumer, or none
    leading    -- the channel or connection ends --> seeking, on the next one
    seeking    -- after having led, is refused for
                  longer than the broker can serve
                  its dead connection -------------> usurped: another leads, so it must stop

Probes are sent on the connection that publishes (``Probes``). If RabbitMQ is short of memory or
disk, it stops reading from connections that publish. The consuming connection therefore publishes
nothing, so its acks still arrive. A probe counts only if it was sent and the broker found its
queue.

During a network partition, each side may have a leader for a while: the lock cannot prevent two
leaders at the same time. The ledger then refuses the commits of the old leader, because every
commit checks the leader's epoch.
"""

import secrets
import time
from collections.abc import Callable
from functools import partial
from typing import Any

from pika.channel import Channel
from pika.spec import Basic, BasicProperties

from fluffle.broker.rabbitmq.amqp.connection import Backoff, Link
from fluffle.broker.rabbitmq.amqp.robust_channel import RobustChannel
from fluffle.broker.topology import Queue

#: The time between two probes of a candidate, in seconds.
_SEEKS_S = 0.3
#: The same time for a leader.
_LEADS_S = 2.0
#: If a candidate's confirmed probe does not arrive in these seconds, another consumer got it.
_ARRIVES_S = 0.7
#: The same time for a leader. A leader waits longer, because other messages may delay a probe.
_SURELY_ARRIVES_S = 5.0
#: If another aggregator leads, a candidate subscribes again after this time, in seconds.
_ANEW_S = 5.0


class Probes(RobustChannel):
    """Sends probes to the lock's queue, on a separate connection, and reports each result."""

    def __init__(self, link: Link, queue: Queue, settled: Callable[[bytes, bool], None]) -> None:
        """settled: called in this link's thread with a probe, and whether it reached the queue."""
        super().__init__(link)
        self._queue = queue
        self._settled = settled
        self._sent = 0
        #: Probes in flight: number on the channel -> content.
        self._unconfirmed: dict[int, bytes] = {}
        #: Probes for which the broker found no queue. The broker still confirms these probes.
        self._astray: set[bytes] = set()

    def send(self, probe: bytes) -> None:
        """Send a probe. Any thread may call this method."""
        self.link.call(lambda: self._send(probe))

    def opened(self, channel: Channel) -> None:
        """On a new channel, ask the broker to confirm probes and to return undelivered ones."""
        channel.add_on_return_callback(self._on_return)
        channel.confirm_delivery(self._on_confirm)
        self.backoff.reset()

    def lost(self, error: BaseException) -> None:
        """The channel has ended: report that its unconfirmed probes did not reach the queue."""
        probes = list(self._unconfirmed.values())
        self._unconfirmed = {}
        self._sent = 0
        self._astray.clear()
        for probe in probes:
            self._settled(probe, False)

    def _send(self, probe: bytes) -> None:
        channel = self.open_channel
        if channel is None:
            self._settled(probe, False)
            return
        self._sent += 1
        self._unconfirmed[self._sent] = probe
        channel.basic_publish(*self._queue.route, probe, BasicProperties(), mandatory=True)

    def _on_return(
        self, _channel: Channel, _method: object, _properties: BasicProperties, body: bytes
    ) -> None:
        """Record that no queue receives this probe. The broker still confirms it afterwards."""
        self._astray.add(body)

    def _on_confirm(self, frame: Any) -> None:
        """Report the probes that the broker has accepted or refused."""
        method = frame.method
        last = method.delivery_tag
        numbers = [n for n in self._unconfirmed if (n <= last if method.multiple else n == last)]
        for number in numbers:
            probe = self._unconfirmed.pop(number)
            self.mark_working()
            self._settled(probe, isinstance(method, Basic.Ack) and probe not in self._astray)
            self._astray.discard(probe)


class LeaderLock(RobustChannel):
    """Makes this aggregator the leader if no other one leads. After a reconnect, tries to become
    the leader again. Some channels (the followers) are open only while this aggregator leads.

    Hold the lock ``link.changed`` to use ``held``, ``refused`` and ``usurped``.
    """

    def __init__(self, link: Link, publishing: Link, queue: Queue) -> None:
        """publishing: the link that sends the probes."""
        super().__init__(link)
        self._probes = Probes(publishing, queue, self._settled)
        publishing.attach(self._probes.link_up)
        self.backoff = Backoff(first=0.1, most=1.0)
        #: Whether this port leads.
        self.held = False
        #: Whether another consumer got a probe since this port began to seek.
        self.refused = False
        #: Whether another port leads now, although this port has led before. An old connection of
        #: this port can also hold the lead for a short time, so ``usurped`` becomes True only
        #: later.
        self.usurped = False
        self._queue = queue
        self._seeking = False
        self._has_led = False
        self._regain_until: float | None = None
        self._subscribed_at = 0.0
        self._followers: list[RobustChannel] = []
        self._tag: str | None = None
        self._me = secrets.token_hex(8)
        self._sent = 0
        #: Probes that have not arrived yet.
        self._unseen: set[bytes] = set()
        self._arrived_at = 0.0

    def probes_arrive(self) -> bool:
        """Returns whether a probe has arrived lately. Any thread may call this method."""
        return time.monotonic() - self._arrived_at < _SURELY_ARRIVES_S

    def seek(self) -> None:
        """Try to become the leader until ``rest`` is called. The caller holds ``changed``."""
        if not self._seeking:
            self._seeking = True
            self.refused = False
            self.link.call(self._subscribe)

    def rest(self) -> None:
        """Stop seeking, and unsubscribe from the lock's queue. The caller holds ``changed``."""
        self._seeking = False
        self.link.call(self._unsubscribe)

    def follow(self, channel: RobustChannel) -> None:
        """Keep this channel open while this aggregator leads."""

        def follow() -> None:
            self._followers.append(channel)
            if self.held:
                channel.open()

        self.link.call(follow)

    def unfollow(self, channel: RobustChannel) -> None:
        """Close this channel, and keep it closed."""

        def unfollow() -> None:
            self._followers.remove(channel)
            channel.close()

        self.link.call(unfollow)

    def opened(self, channel: Channel) -> None:
        """Subscribe to the lock's queue on a new channel."""
        self._subscribe()

    def lost(self, error: BaseException) -> None:
        """The channel has ended, so this aggregator does not lead for now."""
        self._tag = None
        self._unseen.clear()
        with self.link.changed:
            self.held = False

    def _subscribe(self) -> None:
        channel = self.open_channel
        queue = self._queue
        if not self._seeking or self._tag is not None or channel is None:
            return
        channel.exchange_declare(queue.exchange, "direct", durable=True)
        channel.queue_declare(queue.name, durable=True, arguments=dict(queue.arguments))
        self._bind()
        self._subscribed_at = time.monotonic()
        self._tag = channel.basic_consume(
            queue.name, self._arrived, auto_ack=True, callback=lambda _frame: self._probe(channel)
        )

    def _bind(self) -> None:
        """Bind the queue, again after each lost probe: somebody may have deleted the binding."""
        if channel := self.open_channel:
            channel.queue_bind(self._queue.name, self._queue.exchange, self._queue.key)

    def _unsubscribe(self) -> None:
        if self._tag is not None and (channel := self.open_channel):
            # The callback is needed, because pika would otherwise remember all old subscriptions.
            channel.basic_cancel(self._tag, callback=lambda _frame: None)
            self._tag = None

    def _probe(self, channel: Channel) -> None:
        """Send a probe now, and further probes later, while this subscription is active."""
        if channel is not self.open_channel or self._tag is None:
            return
        self.backoff.reset()
        self.mark_working()
        self._sent += 1
        probe = f"{self._me}:{self._sent}".encode()
        self._unseen.add(probe)
        self._probes.send(probe)
        tag = self._tag
        pause = _LEADS_S if self.held else _SEEKS_S
        self.link.later(pause, lambda: self._probe(channel) if self._tag == tag else None)

    def _settled(self, probe: bytes, in_queue: bool) -> None:
        """Pass on the result of a probe. Called in the thread of the link that sends the probes."""
        self.link.call(lambda: self._on_probe_result(probe, in_queue))

    def _on_probe_result(self, probe: bytes, in_queue: bool) -> None:
        """Handle the result of a probe that was sent."""
        if not in_queue:
            self._unseen.discard(probe)
            self._bind()
        elif probe in self._unseen and self._tag is not None and (channel := self.open_channel):
            patience = _SURELY_ARRIVES_S if self.held else _ARRIVES_S
            missed = partial(self._on_probe_timeout, channel, probe)
            # Begin to measure the time when this request is answered. The answer comes on the same
            # connection as the probe, so hundreds of megabytes of updates can delay both.
            channel.basic_qos(
                prefetch_count=0, callback=lambda _: self.link.later(patience, missed)
            )

    def _on_probe_timeout(self, channel: Channel | None, probe: bytes) -> None:
        """Check a late probe. If it still has not arrived, another consumer is active."""
        if channel is not self.channel or self._tag is None or probe not in self._unseen:
            return
        self._unseen.discard(probe)
        if self.held:
            self.link.warn(
                "the broker has ended this aggregator's leadership. The aggregator tries to lead "
                "again"
            )
            self.restart()
        else:
            self._other_leads()

    def _other_leads(self) -> None:
        """Called when another consumer is active, which may be an old connection of this port.

        The broker ends such a connection after two missed heartbeats.
        """
        with self.link.changed:
            self.refused = True
            self.link.changed.notify_all()
        now = time.monotonic()
        if now > self._subscribed_at + _ANEW_S:
            self.restart()
        if not self._has_led:
            self.link.inform("another aggregator leads; this one waits until the leader ends")
            return
        if self._regain_until is None:
            self._regain_until = now + 2.5 * self.link.heartbeat_s + 1.0
            self.link.inform(
                "another connection has the lead, perhaps this aggregator's old one. The "
                "aggregator tries to get the lead back"
            )
        if now > self._regain_until:
            with self.link.changed:
                self.usurped = True
                self.link.changed.notify_all()
            self.close()

    def _arrived(
        self, channel: Channel, method: Basic.Deliver, _properties: BasicProperties, body: bytes
    ) -> None:
        """Only the leader receives probes. So this aggregator leads, whoever sent the probe."""
        self._arrived_at = time.monotonic()
        self._unseen.discard(body)
        if channel is not self.channel or method.consumer_tag != self._tag:
            return
        with self.link.changed:
            if not self._seeking or self.held:
                return  # this port no longer seeks, or has the lead already
            self.held = self._has_led = True
            self._regain_until = None
            self.link.changed.notify_all()
        self._unseen.clear()  # earlier probes went to the earlier leader
        for follower in self._followers:
            follower.open()
