"""``WorkerPort`` over RabbitMQ, with a worker's few permissions."""

import dataclasses
import logging
import random
import socket
import struct
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from pika.channel import Channel

from fluffle.broker.memory_queues import Order
from fluffle.broker.parts import (
    InMemory,
    Parts,
    ReceivedParts,
    is_large,
    reassemble_message,
)
from fluffle.broker.rabbitmq.amqp.base_port import ConnectionSettings, Port
from fluffle.broker.rabbitmq.amqp.consumer import Consumer
from fluffle.broker.rabbitmq.amqp.pika_internals import socket_of
from fluffle.broker.rabbitmq.amqp.publisher import Publisher
from fluffle.broker.rabbitmq.replies import ReplyReceiver
from fluffle.broker.rabbitmq.site_letters import RabbitMQLetterbox
from fluffle.broker.rabbitmq.transfers.client_states import StateReceiver
from fluffle.broker.rabbitmq.transfers.model_receiver import ModelReceiver
from fluffle.broker.rabbitmq.transfers.parts_download import Download
from fluffle.broker.rabbitmq.transfers.update_sender import Upload
from fluffle.broker.rabbitmq.turn_consumer import TurnConsumer
from fluffle.broker.topology import Queue
from fluffle.broker.transport import Delivery, Envelope, refusal_of
from fluffle.schemas import Assignment, DecodeError
from fluffle.schemas.messages import ClientUpdate, Rejection, model_order
from fluffle.schemas.wire.headers import PASSED
from fluffle.schemas.wire.protocol import REFUSES_PROTOCOL, Mismatch
from fluffle.schemas.wire.transfer_progress import TransferProgress

_log = logging.getLogger(__name__)

#: The number of Linux's socket option for the speed limit, for which Python has no name.
SO_MAX_PACING_RATE = 47
#: The highest speed limit. The value 2³² − 1 means that there is no limit.
_MAX_PACE = 2**32 - 2
#: The time after which the mailbox is bound again, in seconds. The mailbox must be bound again
#: because RabbitMQ does not report a deleted exchange.
_BIND_AGAIN_S = 5.0
#: A model is published before the turns of its version. If a turn has arrived, but its model does
#: not begin to arrive within this time, in seconds, the mailbox is considered broken. After
#: each broken mailbox, this time is doubled.
_DEAF_S = 10.0
#: The longest time to which ``_DEAF_S`` grows, in seconds.
_MAX_DEAF_S = 3600.0
#: After a turn of another protocol, a worker takes none for so many seconds, unless a model of its
#: own protocol arrives. It cannot wait for this alone, because a new run begins with a turn.
_REST_S = 30.0


class RabbitMQWorkerPort(Port):
    """A worker's two connections to the broker. ``WorkerPort`` describes the methods.

    The worker declares only its own queues. Until an aggregator has declared the other queues,
    the broker closes the worker's channels with code 404, and the worker opens them again.
    """

    def __init__(self, settings: ConnectionSettings, worker_id: str, slots: int) -> None:
        """Raises: BrokerUnreachable, AccessRefused."""
        super().__init__(settings, f"worker {worker_id}")
        self._worker_id = worker_id
        self._uploads: list[Upload] = []
        self._is_paced = self._is_link_slow = False
        self._mailbox: tuple[object, Queue] | None = None
        #: The order of the newest model that a turn needs and that has not arrived.
        self._owed: Order | None = None
        #: The time since which no model, and no part of a model, has arrived.
        self._owed_since = 0.0
        self._checked_bytes = 0
        #: The mailbox is considered broken after this time, in seconds.
        self._patience_s = _DEAF_S
        self._logged_mismatch: tuple[Mismatch, int] | None = None
        self._refusal: Envelope | None = None
        self._replies: ReplyReceiver | None = None
        find = partial(Channel.exchange_declare, exchange=self._topology.submit, passive=True)
        self._publisher = Publisher(self._publishing, find, self.user, self._check)
        self._models = ModelReceiver(self._consuming, self._topology.model_parts.name, self.emit)
        self._states = StateReceiver(
            self._consuming, self._topology, worker_id, self.emit, self._check
        )
        self.fetch_state = self._states.fetch
        self._late = Consumer(
            self._consuming,
            lambda channel: self._topology.latest_model.name,
            1,
            arguments={"x-stream-offset": "last"},
            on_message=self._got_model,
        )
        # The mailbox is bound before the store is read, so any model is in one of them.
        self._mail = Consumer(
            self._consuming,
            self._declare_mailbox,
            1,
            on_message=self._got_mail,
            on_ready=self._bound,
            on_cancelled=self._lose_mailbox,
        )
        self._assignments = TurnConsumer(self._consuming, self._topology.assignments.name, slots)
        self._publishing.attach(self._publisher.link_up)
        self._consuming.attach(self._mail.link_up)
        if slots:
            self._consuming.attach(self._assignments.link_up)
        self._consuming.call(self._bind_again)

    def pace(self, bytes_a_second: int | None) -> None:
        """Limit the speed at which updates are sent from now on (only on Linux). None: no limit."""
        if bytes_a_second is None and not self._is_paced:
            return
        self._is_paced = True
        rate = struct.pack("I", min(bytes_a_second or _MAX_PACE, _MAX_PACE))

        def limit() -> None:
            if (connection := self._publishing.connection) is not None:
                socket_of(connection).setsockopt(socket.SOL_SOCKET, SO_MAX_PACING_RATE, rate)

        self._publishing.attach(limit)

    def letterbox(self) -> RabbitMQLetterbox:
        """Begin to receive the organiser's letters. Only a site may do this, and only once."""
        links = self._consuming, self._publishing
        return RabbitMQLetterbox(*links, self._topology, self.user, self._check)

    def hear_rejections(self, hear: Callable[[Rejection], object]) -> None:
        """Ask to be told if a later message is rejected. Only a site may do this, and only once.

        hear: is called in the I/O thread.
        """
        self._replies = ReplyReceiver(self._consuming, self._topology, self._worker_id, hear)
        self._publisher.reply_to = self._replies.key
        self._consuming.attach(self._replies.link_up)

    @property
    def bytes_down(self) -> int:
        return self._models.bytes_down

    def want_exact_models(self) -> None:
        self._models.wants_exact = True

    def progress(self) -> TransferProgress | None:
        # No lock: a display holds its own lock here, which the log needs while it holds ours.
        meters = [upload.meter for upload in self._uploads[:]] + self._states.meters
        shown = meters[0].progress() if meters else self._models.progress
        furthest = self._models.furthest + sum(meter.furthest for meter in meters)
        return shown._replace(furthest=furthest) if shown else None

    def newest_model(self) -> Envelope | None:
        with self._changed:
            return self._models.announced.envelope

    def wait_notice(self, newer_than: Order | None, timeout_s: float) -> Envelope | None:
        return self._wait_for(lambda: self._models.announced.above(newer_than), timeout_s)

    def wait_model(self, newer_than: Order | None, timeout_s: float) -> Envelope | None:
        return self._wait_for(partial(self._models.whole, newer_than), timeout_s)

    def drop_download(self) -> None:
        with self._changed:
            self._models.drop_download()

    def forget_model(self, envelope: Envelope) -> None:
        with self._changed:
            self._models.forget(envelope)

    def receive_assignment(self, timeout_s: float) -> Delivery | None:
        with self._changed:
            turn = self._changed.wait_for(self._next, timeout_s)
            parts = None if turn is None else Parts.of(turn.envelope.headers)
            return turn if turn is None or parts is None else self._with_parts(turn, parts)

    def _with_parts(self, notice: Delivery, parts: Parts) -> Delivery | None:
        """Returns the whole turn of this notice; None if its parts do not arrive."""

        def is_held() -> bool:
            self._check()
            return self._assignments.holds(notice)

        received = ReceivedParts(parts, InMemory)
        body = Download(self._consuming, self._topology.turn_parts.name, received).body(is_held)
        if body is not None:
            return dataclasses.replace(notice, envelope=reassemble_message(notice.envelope, body))
        if is_held():  # otherwise the connection was lost, and the broker delivers the turn again
            self._consuming.warn(
                "the broker no longer has the arrays of a turn, so its client drops out. If this "
                "happens often, lower participation.concurrency"
            )
            self.ack(notice)
        return None

    def pause_turns(self, is_paused: bool) -> None:
        self._assignments.pause(is_paused)

    def release(self, delivery: Delivery) -> None:
        self._assignments.release(delivery)

    def ack(self, delivery: Delivery) -> None:
        self._assignments.ack(delivery)

    def submit(self, envelope: Envelope) -> None:
        if replies := self._replies:  # a reply must not come before its queue
            replies.try_again()
            self._wait_for(lambda: replies.is_settled, _BIND_AGAIN_S)
        publisher = self._publisher
        route = self._topology.parts.route
        in_parts = is_large(envelope) and publisher.takes_parts(route)
        if in_parts or not publisher.whole(envelope.size, partial(self._submit, envelope)):
            self._submit_parts(envelope)
        if envelope.type == ClientUpdate.type:
            with self._changed:
                self._models.read_ahead()

    def submit_only_if(self, is_allowed: Callable[[], bool]) -> None:
        self._publisher.may_send = is_allowed

    def _submit(self, envelope: Envelope) -> None:
        self._publisher.publish(self._topology.updates.route, [envelope])

    def _submit_parts(self, update: Envelope) -> None:
        upload = Upload(self._publisher, self._topology, update, self._is_link_slow)
        self._uploads.append(upload)
        try:
            self._is_link_slow = upload.send()
        finally:
            self._uploads.remove(upload)

    def emit(self, envelope: Envelope) -> None:
        self._publisher.emit(self._topology.events.route, envelope)

    def emit_confirmed(self, envelope: Envelope) -> None:
        """As ``emit``, but returns only when the broker has the event."""
        self._publisher.publish(self._topology.events.route, [envelope])

    def _next(self) -> Delivery | None:
        self._check()
        while (turn := self._assignments.take()) is not None:
            if turn.envelope.mismatch and (event := refusal_of(turn.envelope, self._worker_id)):
                self._log_mismatch(turn.envelope.mismatch, logging.WARNING)
                if event != self._refusal:  # once for each leader
                    self._refusal = event
                    # Not ``emit``, which loses the event while the channel is still opening.
                    self._publisher.post(self._topology.events.route, [event], None)
                self._leave_to_others(turn)
            else:
                self._expect_model(turn.envelope)
                return turn
        return None

    def _leave_to_others(self, turn: Delivery) -> None:
        """Hand on a turn of another protocol, and take none for a while."""
        self._assignments.rest(_REST_S)
        assignment = None
        with suppress(DecodeError):
            assignment = turn.envelope.message()
        # The broker drops a turn that returns too often, but a leader sends a passed one afresh.
        # Up to 0.9.0, it does so only for a training.
        if isinstance(assignment, Assignment) and assignment.kind == "train":
            headers = {PASSED: 1, REFUSES_PROTOCOL: 1}
            passed = Envelope.of(assignment.passed_by(self._worker_id), headers)
            self._publisher.post(self._topology.updates.route, [passed], None)
            self.ack(turn)
        else:
            self._assignments.give_back(turn)

    def _expect_model(self, turn: Envelope) -> None:
        """If the model for this turn has not arrived yet, note that this worker waits for it. A
        turn that asks the worker to make version 0 needs no model.
        """
        try:
            owed = model_order({**turn.headers, "attempt": 0})
        except KeyError, TypeError, ValueError:
            return
        if turn.headers.get("kind") != "initialise" and not self._has(owed):
            if self._owed is None:
                self._owed_since = time.monotonic()
            self._owed = max(owed, self._owed or owed)

    def _has(self, wanted: Order) -> bool:
        newest = self._models.announced.order
        return newest is not None and newest >= wanted

    def _is_model_late(self) -> bool:
        """Returns whether an expected model is late. The caller holds ``changed``."""
        now = time.monotonic()
        if self._owed is None:
            return False
        if self._has(self._owed):
            self._owed = None
            self._patience_s = _DEAF_S
        elif self._mail.receiving or self._late.receiving or self._has_received():
            self._owed_since = now
        elif now - self._owed_since >= self._patience_s:
            self._owed_since = now
            self._patience_s = min(2 * self._patience_s, _MAX_DEAF_S)
            return True
        return False

    def _has_received(self) -> bool:
        """Returns whether parts have arrived since the last call. A notice may wait behind them."""
        before = self._checked_bytes
        self._checked_bytes = self.bytes_down
        return before != self._checked_bytes and self._models.progress is not None

    def _bound(self) -> None:
        self._late.open()
        with self._changed:
            self._models.resume_download()

    def _got_model(self, envelope: Envelope) -> None:
        self._models.offer(envelope)
        if envelope is not self._models.announced.envelope:
            return
        if envelope.mismatch is None:
            self._logged_mismatch = None
            self._assignments.wake()
        elif (model := envelope.model()) and model.final:  # the run may have ended long ago
            self._log_mismatch(envelope.mismatch, logging.INFO)
        else:
            self._log_mismatch(envelope.mismatch, logging.WARNING)

    def _log_mismatch(self, mismatch: Mismatch, level: int) -> None:
        if self._logged_mismatch not in ((mismatch, level), (mismatch, logging.WARNING)):
            self._logged_mismatch = mismatch, level
            line = mismatch.line(self._worker_id, "the last aggregator")
            _log.log(level, "%s. Until then, %s waits", line, self._worker_id)

    def _got_mail(self, envelope: Envelope) -> None:
        self._got_model(envelope)
        self._late.close()

    def _declare_mailbox(self, channel: Channel) -> str:
        """Declare the mailbox. Each connection has one, which survives a closed channel."""
        if self._mailbox is None or self._mailbox[0] is not channel.connection:
            self._mailbox = channel.connection, self._topology.mailbox(self._worker_id)
        queue = self._mailbox[1]
        channel.queue_declare(queue.name, exclusive=True, arguments=dict(queue.arguments))
        channel.queue_bind(queue.name, queue.exchange)
        return queue.name

    def _lose_mailbox(self) -> None:
        """Forget the mailbox, because it was deleted or its node is gone. The next mailbox gets a
        new name, because the old name may stay locked.
        """
        self._mailbox = None

    def _bind_again(self) -> None:
        with self._changed:
            deaf = self._is_model_late()
        if deaf:
            self._consuming.warn("this worker receives turns but not their model; connecting again")
            self._consuming.reconnect()
        elif self._mailbox is not None and (channel := self._mail.open_channel):
            queue = self._mailbox[1]
            channel.queue_bind(queue.name, queue.exchange)
        pause_s = _BIND_AGAIN_S * random.SystemRandom().uniform(0.5, 1.0)
        self._consuming.later(pause_s, self._bind_again)
