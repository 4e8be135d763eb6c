"""Collects updates that arrive in parts, at the aggregator (see ``fluffle.broker.parts``)."""

import dataclasses
import hashlib
import logging
import resource
import tempfile
import time
from collections import Counter, OrderedDict, deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from pika.channel import Channel
from pika.exceptions import ChannelClosedByBroker

from fluffle.base.sizes import human_bytes
from fluffle.broker.errors import CannotKeep
from fluffle.broker.parts import (
    COMPRESSED,
    FORGOTTEN_S,
    MAX_PART_BYTES,
    MISSING_S,
    PART,
    Parts,
    ReceivedParts,
    UpdateFiles,
    reassemble_message,
)
from fluffle.broker.rabbitmq.amqp.connection import Link
from fluffle.broker.rabbitmq.amqp.consumer import Consumer
from fluffle.broker.rabbitmq.amqp.robust_channel import ACCESS_REFUSED, NOT_FOUND
from fluffle.broker.rabbitmq.leader.topology_repair import OptionalQueue
from fluffle.broker.topology import Topology
from fluffle.broker.transport import Delivery, Envelope
from fluffle.schemas.codec import MAX_BODY_BYTES

_log = logging.getLogger(__name__)

#: How many parts may arrive while the leader has other work. A subscription brings half as many,
#: and the broker may need memory for these. Each new subscription waits in the broker's log behind
#: the parts that all senders have in flight, so short subscriptions fall far behind the senders.
_AHEAD = 128
#: How many parts may be unacked.
_ANY_NUMBER = 2**31
#: The time after which the queue is bound again, in seconds. The queue must be bound again because
#: RabbitMQ does not report a deleted binding.
_BIND_AGAIN_S = 5.0
#: How many finished updates to remember.
_REMEMBERED = 10_000
#: How many open files to ask the system for. Each update that is being collected needs one, and
#: these updates may use half of all.
_OPEN_FILES = 10_000
#: No parts can arrive during a long pause between two requests for updates. So at most this many
#: seconds of each pause count towards the time limits for missing parts.
_LONGEST_STEP_S = 5.0
#: After so many seconds without a part, no file is kept for later updates. After 30 s, Linux would
#: write its bytes to the disk.
_KEEP_FILES_S = 20.0

#: Replaces the envelope of a part after its bytes were written to the file.
_KEPT = Envelope(b"")

#: The user that the broker has verified, and the name of the parts.
_Key = tuple[str, str]


class PartsConsumer(Consumer):
    """Hands on each part in the I/O thread, so no part waits in memory. Any number of parts may be
    unacked. The inbox only counts the parts since the last call of ``ask_for_more``.
    """

    needs_time = "large updates that arrive slowly"

    def __init__(self, link: Link, topology: Topology, keep: Callable[[Delivery], None]) -> None:
        """keep: called with each part. The lock ``changed`` is held during the call."""
        self._keep = keep
        self._parts = topology.parts
        self._declaration = OptionalQueue(self._parts)
        super().__init__(
            link, self._declare, _ANY_NUMBER, largest=MAX_PART_BYTES, declares=self._declaration
        )
        self._ahead = 0  # do not subscribe before ``begin``

    def begin(self) -> None:
        """Subscribe to the queue of parts, after the leader has declared the queue."""
        with self.link.changed:
            self.set_prefetch(_ANY_NUMBER, _AHEAD)

    def ask_for_more(self) -> None:
        """Let further parts arrive. The caller must hold the lock ``changed``."""
        if len(self._inbox) > self._prefetch_count:  # with fewer, there is room for a subscription
            self.link.call(self._subscribe)
        self._inbox.clear()

    def broken(self, channel: Channel, error: ChannelClosedByBroker) -> bool:
        """Handle a refusal. Without this queue, only updates that need parts must wait."""
        refused = channel.connection in self._declaration.refused_on
        if not refused or error.reply_code not in (ACCESS_REFUSED, NOT_FOUND):
            return super().broken(channel, error)
        self.link.inform(
            f"this user has no right to create the queue {self._parts.name}. Updates that are too "
            "large for one message wait until the broker's operators create this queue, or give "
            "the user the permission"
        )
        self.close()
        return True

    def _put(self, delivery: Delivery) -> None:
        super()._put(dataclasses.replace(delivery, envelope=_KEPT))
        self._in_hand.add(delivery.receipt)
        self._keep(delivery)

    def _declare(self, channel: Channel) -> str:
        self.link.later(_BIND_AGAIN_S, lambda: self._bind_again(channel))
        return self._declaration.declare(channel)

    def _bind_again(self, channel: Channel) -> None:
        if channel.is_open and channel.connection not in self._declaration.refused_on:
            channel.queue_bind(self._parts.name, self._parts.exchange, self._parts.key)
            self.link.later(_BIND_AGAIN_S, lambda: self._bind_again(channel))


@dataclass(eq=False, slots=True)
class Transfer:
    """An update that arrives in parts. This object is also the receipt of the complete update."""

    key: _Key
    gathered: ReceivedParts
    #: When the last part arrived, by the clock ``UpdateReceiver._now``.
    at: float = 0.0
    parts: list[Delivery] = field(default_factory=list)
    #: The notices of this update, after the update was handed over. There are several notices if a
    #: confirm was lost, or after a reconnect.
    notices: list[Delivery] = field(default_factory=list)


class UpdateReceiver:
    """Assembles updates from their parts. Hold ``link.changed`` to use this object."""

    def __init__(self, link: Link, topology: Topology, folder: Path | None) -> None:
        """folder: for the updates that are being collected."""
        _allow_open_files()
        self.consumer = PartsConsumer(link, topology, self.keep)
        #: The largest update in bytes. Updates above this limit are not kept.
        self.largest = MAX_BODY_BYTES
        #: Whether a sender has compressed a part, because its link is slow.
        self.has_slow_link = False
        self._files = UpdateFiles(folder or Path(tempfile.gettempdir()))
        self._transfers: dict[_Key, Transfer] = {}
        self._failure: CannotKeep | None = None
        #: Finished updates, with True if the update was acked, and False if it was forgotten
        #: because its sender had stopped.
        self._settled: OrderedDict[_Key, bool] = OrderedDict()
        #: Updates that wait for their last parts, and since when.
        self._waiting: list[tuple[Delivery, float]] = []
        #: A clock that runs only while parts can arrive.
        self._now = 0.0
        #: When the last part of any update arrived, by the clock ``_now``.
        self._quiet_since = 0.0
        #: The real time of the last request for updates.
        self._asked_at = time.monotonic()

    def next(self, updates: Consumer) -> Delivery | None:
        """Returns the next complete update, or None. Raises: CannotKeep if the disk is full.

        If parts of an update are still missing, later updates that are complete are returned first.
        """
        if self._failure is not None:
            raise self._failure
        waiting = deque(self._waiting)
        self._waiting = []
        while True:
            if waiting:
                delivery = self._deliver_or_defer(*waiting.popleft(), updates)
            elif (update := updates.take()) is not None:
                delivery = self._deliver_or_defer(update, self._now, updates)
            else:
                self.consumer.ask_for_more()
                return None
            if delivery is not None:
                self._waiting += waiting
                return delivery

    def _deliver_or_defer(
        self, update: Delivery, since: float, updates: Consumer
    ) -> Delivery | None:
        """Returns the update to hand over now; None if it must wait."""
        if _parts_of(update.envelope) is None:
            return update
        key = _key(update.envelope)
        transfer = self._transfers.get(key)
        if not updates.holds(update):
            return None  # the broker will deliver the update again
        if self._settled.get(key):
            updates.ack(update)
        elif transfer is not None and transfer.notices:
            transfer.notices.append(update)
        elif (whole := self._reassemble(update, since)) is not None:
            return whole
        else:
            self._waiting.append((update, since))
        return None

    def keep(self, part: Delivery) -> None:
        """Store a part until its update is complete. If this fails, ``next`` raises the error."""
        self._quiet_since = self._now
        parts = Parts.of(part.envelope.headers)
        key = _key(part.envelope)
        if parts is None or part.envelope.type != PART or key in self._settled:
            self.consumer.ack(part)
            return
        transfer = self._transfers.get(key) or self._begin(key, parts)
        transfer.at = self._now
        self.has_slow_link |= COMPRESSED in part.envelope.headers
        transfer.parts.append(dataclasses.replace(part, envelope=_KEPT))
        if not transfer.notices and parts.size <= self.largest:
            try:
                transfer.gathered.add(part.envelope)
            except CannotKeep as error:
                self._failure = self._failure or error

    def ack(self, transfer: Transfer, updates: Consumer) -> None:
        """Ack an update that the caller has finished: first its notice, then its parts."""
        for notice in transfer.notices:
            updates.ack(notice)
        self._settle(transfer)

    def _settle(self, transfer: Transfer) -> None:
        transfer.gathered.drop()
        self._transfers.pop(transfer.key, None)
        self._settled[transfer.key] = bool(transfer.notices)
        if len(self._settled) > _REMEMBERED:
            self._settled.popitem(last=False)
        for part in transfer.parts:
            self.consumer.ack(part)

    def tidy(self) -> None:
        """Drop incomplete updates whose senders have stopped. Call this with every request."""
        at = time.monotonic()
        if self.consumer.listens:
            self._now += min(at - self._asked_at, _LONGEST_STEP_S)
        self._asked_at = at
        if self._now - self._quiet_since > _KEEP_FILES_S:
            self._files.release()
        for transfer in [*self._transfers.values()]:
            if not transfer.notices and self._now - transfer.at > FORGOTTEN_S:
                self._forget(transfer)

    def close(self) -> None:
        """Free the memory or the files of all incomplete updates."""
        self._files.release()
        for transfer in self._transfers.values():
            transfer.gathered.drop()

    def _begin(self, key: _Key, parts: Parts) -> Transfer:
        if len(self._transfers) >= _open_files()[0] // 2:
            without = [t for t in self._transfers.values() if not t.notices]
            if without:
                # There are too many incomplete updates: forget one of the user who has the most of
                # them. So no user can displace the updates of others.
                of_each = Counter(t.key[0] for t in without)
                self._forget(min(without, key=lambda t: (-of_each[t.key[0]], t.at)))
        gathered = ReceivedParts(parts, self._files.allocate)
        return self._transfers.setdefault(key, Transfer(key, gathered))

    def _forget(self, transfer: Transfer) -> None:
        size = human_bytes(transfer.gathered.parts.size)
        _log.info(
            f"an update of {size} arrived only in part. Its sender has stopped sending it, or too "
            "many updates were incomplete at the same time"
        )
        self._settle(transfer)

    def _reassemble(self, notice: Delivery, since: float) -> Delivery | None:
        """Returns the update, or a marker if parts are lost; None while parts may still arrive."""
        envelope = notice.envelope
        key = _key(notice.envelope)
        parts = _parts_of(envelope)
        assert parts is not None
        transfer = self._transfers.get(key)
        if parts.size > self.largest:
            # The hash of a message that was too large identifies the message. This message's bytes
            # were not kept, so use the hash of its name instead.
            name = hashlib.sha256("/".join(key).encode()).hexdigest()
            envelope = dataclasses.replace(envelope, content=b"", too_large=name)
        elif transfer is not None and transfer.gathered.complete:
            envelope = reassemble_message(envelope, transfer.gathered.take())
        elif key in self._settled or self._now - max(since, self._quiet_since) > MISSING_S:
            envelope = dataclasses.replace(envelope, incomplete=True)
        else:
            return None
        transfer = transfer or self._begin(key, parts)
        transfer.notices.append(notice)
        return dataclasses.replace(notice, envelope=envelope, receipt=transfer)


def _open_files() -> list[int]:
    """Returns the present and the highest limit of this process, each at most ``_OPEN_FILES``."""
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    return [limit if 0 <= limit < _OPEN_FILES else _OPEN_FILES for limit in limits]


def _allow_open_files() -> None:
    present, highest = _open_files()
    if present < highest:
        _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        with suppress(ValueError, OSError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (highest, hard))


def _parts_of(envelope: Envelope) -> Parts | None:
    return None if envelope.too_large else Parts.of(envelope.headers)


def _key(envelope: Envelope) -> _Key:
    return envelope.user_id or "", str(envelope.headers.get("parts", ""))
