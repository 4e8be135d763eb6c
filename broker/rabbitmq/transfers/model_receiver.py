"""A worker's models: the newest notice, and the weights that the worker has asked for.
``fluffle.broker.parts`` has the protocol.
"""

import secrets
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field, replace

from fluffle.base.sizes import MIB
from fluffle.broker.memory_queues import NewestModelQueue, Order
from fluffle.broker.parts import (
    AHEAD,
    COMPRESSED,
    EXACT,
    SIZE,
    InMemory,
    Parts,
    ReceivedParts,
    reassemble_message,
)
from fluffle.broker.rabbitmq.amqp.connection import Link
from fluffle.broker.rabbitmq.transfers.model_differences import (
    LEVELS,
    BaseLevels,
    assemble_levels,
    differences_after,
)
from fluffle.broker.rabbitmq.transfers.parts_download import Download, Peek
from fluffle.broker.rabbitmq.transfers.slow_downloads import moved_to, position
from fluffle.broker.transfer_meter import TransferMeter
from fluffle.broker.transport import WEIGHTS, Envelope
from fluffle.schemas import DecodeError
from fluffle.schemas.wire.transfer_progress import TransferProgress

#: The time between two positions of a download, in seconds.
_POSITION_S = 2.0
#: Reading ahead may fetch a model in vain. It pays only for models of this size, and at this speed
#: in bytes a second, where the leader's work takes as long as the download.
_AHEAD_BYTES = 16 * MIB
_AHEAD_SPEED = 16 * MIB


@dataclass
class _Fetch:
    download: Download
    meter: TransferMeter
    #: None while the worker reads ahead of the notice.
    notice: Envelope | None
    reported_at: float
    #: The model to which the downloaded differences are added; None for a whole model.
    base: BaseLevels | None
    #: The differences that follow the present download, and the bodies that have arrived.
    later: list[Parts]
    bodies: list[memoryview] = field(default_factory=list)
    has_reported: bool = False

    @property
    def parts(self) -> Parts:
        return self.download.received.parts


class ModelReceiver:
    """Downloads one model at a time. Hold ``link.changed`` to use this object."""

    def __init__(self, link: Link, stream: str, emit: Callable[[Envelope], None]) -> None:
        """emit: sends a message to the leader, which may be lost."""
        #: The newest model, or its notice.
        self.announced = NewestModelQueue()
        #: The size of all models, notices and parts that have arrived.
        self.bytes_down = 0
        self.wants_exact = False
        self._link = link
        self._stream = stream
        self._emit = emit
        self._id = secrets.token_hex(8)
        self._whole = NewestModelQueue()
        self._base: BaseLevels | None = None
        self._fetch: _Fetch | None = None
        #: The meter of the last download, until a download ends.
        self._meter: TransferMeter | None = None
        #: Where the next model will begin in the stream, if reading ahead pays.
        self._next_offset: int | None = None
        self._peek: Peek | None = None

    @property
    def progress(self) -> TransferProgress | None:
        """How far the present download is; None if there is none, or if it has stalled."""
        fetch = self._fetch
        if fetch is None or fetch.notice is None or fetch.download.is_gone:
            return None
        return None if fetch.meter.is_stalled else fetch.meter.progress()

    @property
    def furthest(self) -> int:
        """As ``TransferProgress.furthest``. It stays when a download stalls."""
        meter = self._meter
        return meter.furthest if meter else 0

    def offer(self, envelope: Envelope) -> None:
        """Take a model or a notice from the mailbox."""
        self.bytes_down += envelope.size
        parts = self._parts_of(envelope)
        if parts is None and SIZE in envelope.headers:
            return  # a notice that names no parts
        before = self.announced.envelope
        if parts and before and before.message_id == envelope.message_id:
            self.announced.forget(before)  # published again, perhaps because its parts were gone
        if not self.announced.offer(envelope):
            return
        self._next_offset = None
        self._end_peek()
        if LEVELS not in envelope.headers:
            self._base = None
        if parts is None:
            self._whole.offer(envelope)
        if self._fetch and (parts is None or _is_outdated(self._fetch, envelope, parts)):
            self._end_fetch()

    def whole(self, newer_than: Order | None) -> Envelope | None:
        """Returns a model above ``newer_than`` with its weights. If only a notice is here, begins
        the download and returns None.
        """
        self._reuse_weights()
        notice = self.announced.above(newer_than)
        parts = self._parts_of(notice) if notice else None
        if notice and parts and self._whole.above(newer_than) is None:
            self._want(notice, parts)
        return self._whole.above(newer_than)

    def forget(self, envelope: Envelope) -> None:
        """As ``WorkerPort.forget_model``."""
        if envelope is self._whole.envelope and self._whole.order == self.announced.order:
            self.announced = NewestModelQueue()
        self.announced.forget(envelope)
        self._whole.forget(envelope)
        if self.announced.envelope is None:
            self._end_fetch()

    def drop_download(self) -> None:
        """As ``WorkerPort.drop_download``. A model that has arrived whole cannot come again."""
        self._base = None
        if self._whole.envelope is not self.announced.envelope:
            self._whole = NewestModelQueue()

    def read_ahead(self) -> None:
        """Fetch the next version while the ledger still stores it, if this pays."""
        if self._next_offset is not None and self._fetch is None:
            self._peek = Peek(self._link, self._stream, self._next_offset, self._see_next)
            self._next_offset = None
            self._link.call(self._peek.open)

    def resume_download(self) -> None:
        """After a reconnect, continue the download. Only for the I/O thread."""
        if self._fetch is not None:
            self._fetch.download.link_up()

    def _parts_of(self, notice: Envelope) -> Parts | None:
        return self._exact_parts(notice) or Parts.of(notice.headers)

    def _exact_parts(self, notice: Envelope) -> Parts | None:
        return Parts.of(notice.headers, EXACT) if self.wants_exact else None

    def _reuse_weights(self) -> None:
        notice = self.announced.above(self._whole.order)
        whole = self._whole.envelope
        if notice and whole and _have_same_weights(notice, whole):
            head = notice.model()
            model = whole.model()
            if head and model:
                content = notice.message().model_copy(update={"tensors": model.tensors})
                self._whole.offer(reassemble_message(notice, content))

    def _want(self, notice: Envelope, parts: Parts) -> None:
        fetch = self._fetch
        if fetch is None:
            self._begin(parts, notice)
        elif fetch.notice is None:
            fetch.notice = notice
            self._finish(fetch)
        elif fetch.download.is_gone:
            offset = moved_to(fetch.parts.name, notice.headers)
            if offset is not None and offset > fetch.parts.offset:
                received = fetch.download.received
                received.parts = replace(received.parts, offset=offset)
                fetch.download = Download(self._link, self._stream, received, self._on_part)
                return
            self._link.warn(
                "the broker deleted parts of a model before they had arrived here, so this process "
                "takes a newer model"
            )
            if parts.name != fetch.parts.name:
                self._base = None
                self._begin(parts, notice)

    def _begin(self, parts: Parts, notice: Envelope | None) -> None:
        differences = differences_after(self._base, notice) if notice else []
        needed = differences or [parts]
        base = self._base if differences else None
        download = self._download(needed[0])
        self._meter = TransferMeter("downloading", sum(one.size for one in needed), self._meter)
        self._fetch = _Fetch(download, self._meter, notice, time.monotonic(), base, needed[1:])

    def _download(self, parts: Parts) -> Download:
        return Download(self._link, self._stream, ReceivedParts(parts, InMemory), self._on_part)

    def _see_next(self, message: Envelope) -> None:
        offset = self._peek.offset if self._peek else None
        self._end_peek()
        parts = Parts.of(message.headers)
        if parts and offset is not None and AHEAD in message.headers:
            self._begin(replace(parts, offset=offset), None)

    def _on_part(self, part: Envelope) -> None:
        fetch = self._fetch
        assert fetch is not None, "a download that has ended reports no parts"
        self.bytes_down += part.size
        size = part.headers.get(COMPRESSED)
        fetch.meter.add(size if isinstance(size, int) else part.size)
        is_last = fetch.has_reported and fetch.download.received.complete
        if is_last or time.monotonic() - fetch.reported_at >= _POSITION_S:
            fetch.has_reported = True
            fetch.reported_at = time.monotonic()
            self._emit(position(self._id, fetch.download.received))
        self._finish(fetch)

    def _finish(self, fetch: _Fetch) -> None:
        download = fetch.download
        if fetch.notice is None or not download.received.complete:
            return
        fetch.bodies.append(download.received.take())
        if fetch.later:
            fetch.download = self._download(fetch.later.pop(0))
        elif LEVELS in fetch.notice.headers and self._exact_parts(fetch.notice) is None:
            # A large model takes seconds, in which the connection needs its thread and the lock.
            arguments = fetch, fetch.notice
            threading.Thread(target=self._unpack, args=arguments, daemon=True).start()
        else:
            self._hand_over(reassemble_message(fetch.notice, fetch.bodies[0]))
            self._plan_ahead(fetch)

    def _unpack(self, fetch: _Fetch, notice: Envelope) -> None:
        base = None
        try:
            base = assemble_levels(notice, fetch.bodies, fetch.base)
            model = reassemble_message(
                notice, notice.message().model_copy(update={"tensors": base.tensors})
            )
        except (ValueError, DecodeError, MemoryError) as error:
            remedy = "takes the whole model" if fetch.base else "waits for the next one"
            self._link.warn(f"a model cannot be put together ({error}), so this process {remedy}")
            model = reassemble_message(notice, b"")
        with self._link.changed:
            if self._fetch is fetch:
                self._fetch = None
                self._base = base
                if base or not fetch.base:
                    self._hand_over(model)
                self._link.changed.notify_all()

    def _hand_over(self, model: Envelope) -> None:
        self._fetch = None
        self._meter = None
        self._whole.offer(model)

    def _plan_ahead(self, fetch: _Fetch) -> None:
        download = fetch.download
        speed = fetch.meter.progress().bytes_a_second
        pays = fetch.parts.size > _AHEAD_BYTES and speed > _AHEAD_SPEED
        if pays and download.offset is not None and self._whole.order == self.announced.order:
            self._next_offset = download.offset + 1

    def _end_fetch(self) -> None:
        if self._fetch is not None:
            self._fetch.download.end()
        self._fetch = None

    def _end_peek(self) -> None:
        if self._peek is not None:
            self._link.call(self._peek.close)
        self._peek = None


def _have_same_weights(one: Envelope, other: Envelope) -> bool:
    return WEIGHTS in one.headers and one.headers[WEIGHTS] == other.headers.get(WEIGHTS)


def _is_outdated(fetch: _Fetch, notice: Envelope, parts: Parts) -> bool:
    """Returns whether this newer notice makes a download useless. A newer version alone does not:
    on a slow link, no download would ever end.
    """
    if parts.name == fetch.parts.name:
        return False
    if fetch.notice is None or parts.offset <= fetch.parts.offset:
        return True  # another model than the one that was read ahead, or the stream is a new one
    old = fetch.notice.model()
    new = notice.model()
    if old is None or new is None or old.final or _have_same_weights(fetch.notice, notice):
        return False
    return new.final or new.run.run_id != old.run.run_id
