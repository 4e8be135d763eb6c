"""``AggregatorPort`` over RabbitMQ."""

import dataclasses
import time
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path

from fluffle.broker.errors import LeadershipLost
from fluffle.broker.parts import MIN_PART_BYTES
from fluffle.broker.rabbitmq.amqp.base_port import ConnectionSettings, Port
from fluffle.broker.rabbitmq.amqp.consumer import Consumer
from fluffle.broker.rabbitmq.amqp.publisher import Publisher
from fluffle.broker.rabbitmq.helper_port import HelperQueues
from fluffle.broker.rabbitmq.leader.context import ANSWER_S, LeaderContext
from fluffle.broker.rabbitmq.leader.election import LeaderLock
from fluffle.broker.rabbitmq.leader.replication_log import RabbitMQLog
from fluffle.broker.rabbitmq.leader.status_stream import StatusStream
from fluffle.broker.rabbitmq.leader.topology_repair import Declarations, TopologyRepair
from fluffle.broker.rabbitmq.replies import ReplySender
from fluffle.broker.rabbitmq.transfers.client_states import StateSender
from fluffle.broker.rabbitmq.transfers.model_sender import ModelSender
from fluffle.broker.rabbitmq.transfers.parts_stream import PartsStream
from fluffle.broker.rabbitmq.transfers.slow_downloads import POSITION
from fluffle.broker.rabbitmq.transfers.update_receiver import Transfer, UpdateReceiver
from fluffle.broker.topology import REJECTED_TTL_S
from fluffle.broker.transport import Delivery, Envelope
from fluffle.schemas.codec import MAX_BODY_BYTES

#: If a request has no answer after this time, in seconds, the request is repeated. For example, the
#: channel may have been lost.
_ASK_AGAIN_S = 5.0
#: The time between two checks for missing parts, in seconds, while this port waits for updates.
_LOOK_UP_S = 1.0
#: Events are acked as soon as they are received.
_EVENTS_PREFETCH = 100
_EVENT_BYTES = 64 * 1024
#: The longest name that AMQP can carry.
_NAME_BYTES = 255


class RabbitMQAggregatorPort(Port):
    """An aggregator's two connections to the broker. ``AggregatorPort`` describes the methods."""

    def __init__(self, settings: ConnectionSettings, folder: Path | None = None) -> None:
        """folder: as ``Broker.aggregator``. Raises: BrokerUnreachable, AccessRefused."""
        super().__init__(settings, "aggregator")
        self._lock = LeaderLock(self._consuming, self._publishing, self._topology.aggregator)
        self._declarations = Declarations(self._topology)
        self._publisher = Publisher(
            self._publishing,
            self._declarations.declare,
            self.user,
            self._check_lead,
            self._declarations,
        )
        self._lead = LeaderContext(
            consuming=self._consuming,
            publishing=self._publishing,
            topology=self._topology,
            declarations=self._declarations,
            lock=self._lock,
            user=self.user,
            check=self._check_lead,
        )
        self._models = ModelSender(
            self._lead, self._publisher, lambda: self._in_parts.has_slow_link
        )
        self._turn_parts = PartsStream(self._lead, self._topology.turn_parts)
        self._board = StatusStream(self._publishing, self._topology)
        self._states = StateSender(self._lead)
        self._replies = ReplySender(self._publishing, self._topology, self.user)
        helper = HelperQueues(self._lead)
        # The following methods of ``AggregatorPort`` are implemented by other objects of this port.
        self.latest_model = self._models.latest
        self.send_ahead = self._models.send_ahead
        self.publish_model = self._models.publish
        self.ask_helper = helper.ask
        self.receive_masks = helper.receive
        self.can_send_states = self._states.can_send
        self.send_state = self._states.send
        self.show = self._board.show
        self.reply = self._replies.send
        self._led = False
        self._updates: Consumer | None = None
        self._events: Consumer | None = None
        self._in_parts = UpdateReceiver(self._consuming, self._topology, folder)
        self._consuming.attach(self._lock.link_up)

    def lead(self, timeout_s: float) -> bool:
        with self._changed:
            self._lock.seek()
            self._wait_for(lambda: self._lock.held, timeout_s)
            # Wait until the broker shows who leads. Before that, perhaps no aggregator leads.
            self._wait_for(lambda: self._lock.held or self._lock.refused, ANSWER_S)
            if not self._lock.held:
                if not self._led:
                    self._lock.rest()
                return False
            begins = not self._led
            self._led = True
            if begins:
                self._publishing.attach(self._replies.link_up)
                self._publishing.attach(self._publisher.link_up)
                topology_repair = TopologyRepair(self._publishing, self._declarations)
                self._publishing.attach(topology_repair.link_up)
                self._publishing.attach(self._board.link_up)
            self._wait_for(lambda: self._publisher.ready)
            if begins:  # the consumer of parts binds its queue to the new exchange
                self._lock.follow(self._in_parts.consumer)
        return True

    @property
    def outranked(self) -> bool:
        return self._lock.refused

    def hears(self) -> bool:
        return self._lock.probes_arrive()

    def declarations(self) -> int:
        return self._declarations.count

    def assign(self, envelopes: Sequence[Envelope], expires_s: float) -> None:
        """Returns before the broker has confirmed the turns, because waiting would take two thirds
        of a busy leader's time. The confirm is not necessary: if a leader dies, the next one issues
        all turns again. But only a confirm shows whether the broker accepts a long turn.
        """
        with self._changed:
            self._check_lead()
        route = self._topology.assignments.route
        short = [turn for turn in envelopes if turn.bulk <= MIN_PART_BYTES]
        self._publisher.post(route, short, expires_s)
        for turn in (turn for turn in envelopes if turn.bulk > MIN_PART_BYTES):
            publish = partial(self._assign_confirmed, turn, expires_s)
            if not self._publisher.whole(turn.size, publish):
                notice = self._turn_parts.put(turn).notice(turn)
                self._publisher.post(route, [notice], expires_s)

    def _assign_confirmed(self, turn: Envelope, expires_s: float) -> None:
        self._publisher.publish(self._topology.assignments.route, [turn], expires_s)

    def purge_assignments(self) -> int:
        purged: list[int] = []

        def ask() -> None:
            if self._publisher.ready and (channel := self._publisher.open_channel):
                channel.queue_purge(self._topology.assignments.name, callback=answer)

        def answer(frame: object) -> None:
            with self._changed:
                purged.append(frame.method.message_count)  # type: ignore[attr-defined]
                self._changed.notify_all()

        with self._changed:
            while not purged:
                self._publishing.call(ask)
                self._lead.wait_for(lambda: purged, _ASK_AGAIN_S)
        return purged[0]

    def is_site(self, user: str) -> bool:
        mark = self._topology.site_mark(user)
        if len(mark.encode()) > _NAME_BYTES:
            return False
        return self._lead.request(
            lambda channel, done: channel.exchange_declare(mark, passive=True, callback=done)
        )

    def consume(
        self, prefetch: int, largest: int = MAX_BODY_BYTES, ahead: int | None = None
    ) -> None:
        with self._changed:
            self._check_lead()
            # Parts are collected on disk, so only whole messages must fit into memory.
            self._in_parts.largest = MAX_BODY_BYTES if self._states.is_ready else largest
            if self._updates is not None:
                self._updates.set_largest(largest)
                self._updates.set_prefetch(prefetch, ahead or prefetch)
                return
            updates = self._topology.updates
            events = self._topology.events
            self._updates = self._lead.consumer(updates.name, prefetch, largest=largest)
            self._updates.set_prefetch(prefetch, ahead or prefetch)
            self._events = self._lead.consumer(events.name, _EVENTS_PREFETCH, largest=_EVENT_BYTES)
        self._lock.follow(self._updates)
        self._lock.follow(self._events)
        self._in_parts.consumer.begin()

    def receive(self, timeout_s: float) -> Delivery | None:
        until = time.monotonic() + timeout_s
        while True:
            left_s = until - time.monotonic()
            with self._changed:
                self._in_parts.tidy()
                arrival = self._changed.wait_for(self._next, max(0.0, min(left_s, _LOOK_UP_S)))
            if arrival is not None or left_s <= _LOOK_UP_S:
                return arrival

    def ack(self, deliveries: Iterable[Delivery]) -> None:
        if self._updates is None:
            return
        for delivery in deliveries:
            if isinstance(delivery.receipt, Transfer):
                with self._changed:
                    self._in_parts.ack(delivery.receipt, self._updates)
            else:
                self._updates.ack(delivery)

    def reject(self, delivery: Delivery, reason: str) -> None:
        """Send a copy of the message to the queue of rejected messages, with a header ``reason``.
        When the broker has confirmed the copy, ack the message.

        The copy expires after ``REJECTED_TTL_S``.

        The broker verifies that the copy comes from the aggregator. The original sender is in the
        header ``user``. If the message came in parts, only its notice is copied.
        """
        updates = self._updates
        envelope = delivery.envelope
        transfer = delivery.receipt if isinstance(delivery.receipt, Transfer) else None
        with self._changed:
            self._check_lead()
            if updates is None or not (transfer or updates.holds(delivery)):
                return  # the broker will deliver the message again
            if transfer:
                envelope = transfer.notices[0].envelope
            elif envelope.too_large:
                updates.dead_letter(delivery)
                return
        headers = {**envelope.headers, "reason": reason}
        if envelope.user_id is not None:
            headers["user"] = envelope.user_id
        copy = dataclasses.replace(envelope, headers=headers)
        self._publisher.publish(self._topology.rejected.route, [copy], REJECTED_TTL_S)
        self.ack([delivery])

    def depths(self) -> Mapping[str, tuple[int, int | None]]:
        return dict(self._declarations.depths)

    def log(self, after: int) -> RabbitMQLog:
        """Returns the log with the changes of the federation's ledger. Reading starts after this
        place.

        Aggregators that do not lead can read this log, too.
        """
        return RabbitMQLog(self._lead, after, self._check)

    def _next(self) -> Delivery | None:
        self._check_lead()
        if self._events is None or self._updates is None:
            return None
        while (event := self._events.take()) is not None:
            self._events.ack(event)
            if event.envelope.type != POSITION:
                return dataclasses.replace(event, is_event=True)
            self._models.slow_downloads.hear(event.envelope)
        return self._in_parts.next(self._updates)

    def close(self) -> None:
        """End the connections, and delete incomplete updates and models. May be called twice."""
        super().close()
        with self._changed:
            self._in_parts.close()
        self._models.close()

    def _check(self) -> None:
        super()._check()
        if self._lock.usurped:
            raise LeadershipLost("another aggregator leads")

    def _check_lead(self) -> None:
        self._check()
        if not self._led:
            raise LeadershipLost("this aggregator does not lead")
