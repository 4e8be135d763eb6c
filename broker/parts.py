"""Large messages in parts, so that a transfer can continue where it stopped, and neither a process
nor the broker copies a whole message.

A message above the broker's limit is always sent as *parts* and then a *notice*. So is a large
model or update (``is_large``), unless the broker lacks the queue for its parts. All parts have the
same name, and each has its place in the whole. The notice is the message without its tensors. The
headers of the notice contain the name of the parts. The notice is sent in the same way as a whole
message. The message counts as sent only when its notice arrives: parts without a notice are
ignored.

**Updates.** There is a separate queue for parts, and the broker confirms each part. For the parts
with one name, the sender has these states::

    parts in flight ── all are confirmed ──────────> notice in flight ── confirmed ──> sent
        ├─ connection lost: unconfirmed parts are sent again; a repeated part has a known place
        ├─ sender dies: the turn returns, and its next worker sends under another name
        └─ no progress for STOOD_STILL_S: starts again at once, in shorter parts of another name

The aggregator has these states::

    unknown     ── a part ──────────────────────> gathering: written to a file without a name
    gathering   ── all parts and the notice ────> handed over, like a whole message
    gathering   ── no notice, and no part for
                   FORGOTTEN_S ─────────────────> settled: its sender is gone
    gathering   ── the notice, and no part of
                   any message for MISSING_S ───> handed over as incomplete: rejected, unless the
                                                  ledger has that update
    handed over ── delivered again ─────────────> handed over; the new receipts replace the old
    handed over ── acked ───────────────────────> settled: the notice is acked, then its parts
    settled     ── delivered again ─────────────> settled; acked at once

Parts stay unacked until the ledger has their update, so the queue remains the write-ahead log. If
the aggregator ends, the next aggregator receives all parts again, even on another host. The files
are only temporary space for updates in flight, and disappear with the process.

**Models.** Parts go to a stream, which keeps the parts of the newest models for workers that start
later. The leader sends the parts while the ledger stores the model's version. After the ledger has
stored the version, the notice goes to all mailboxes. The notice names the place in the stream where
the parts begin, and the hash of the weights. Before a run's last version, the leader replaces a
long stream by an empty one. A worker has these states::

    idle        ── weights are wanted, and their hash is new ─> downloading the newest model
    idle        ── an update is sent, on a fast link ─────────> downloading ahead of the notice
    downloading ── connection lost ───────────────────────────> downloading the missing parts
    downloading ── all parts ─────────────────────────────────> idle; the model is handed over
    downloading ── its run has ended ─────────────────────────> idle
    downloading ── other parts: its own are gone ─────────────> downloading their copy
                                                                (``slow_downloads``), or the newest

**Slow links.** After a slow upload, a worker or site compresses the parts of its next one
(``compression``). Once the leader has seen such a part, it also offers each model as a compressed
difference (``model_differences``). With ``transfer.bits = "auto"``, it always does, and a download
may consist of several differences.

**Turns.** Parts go to a stream of their own, and the notice goes to the work queue. The slot that
takes the notice reads the parts from the stream. If the stream has deleted them, the slot acks the
notice, and the turn times out. Because a whole turn is never deleted in this way, only turns
above the broker's limit are sent in parts.

Parts have no hash, because AMQP channels preserve bytes and their order. Names, places and
sizes identify the parts of a message.
"""

import dataclasses
import mmap
import os
import secrets
import tempfile
import weakref
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Self

from fluffle.base.memory import trim_memory
from fluffle.base.sizes import MIB
from fluffle.broker.compression import compress, decompress
from fluffle.broker.errors import CannotKeep
from fluffle.broker.transport import PARTS_SIZE, Envelope
from fluffle.schemas import GlobalModel, Message
from fluffle.schemas.codec import MAX_BODY_BYTES, Buffer

#: The largest model or update that is sent whole. Parts would slow down quick rounds.
LARGE_BYTES = MIB
#: The same for the model of a run with sites. Every site receives every version of such a model.
LARGE_FOR_SITES_BYTES = 256 * 1024
#: The size of a part, if the broker accepts it. Longer parts need more memory everywhere.
PART_BYTES = MIB
#: The longest part that is accepted. Parts of this size may still wait in a queue.
MAX_PART_BYTES = 4 * MIB
#: If a broker accepts only smaller messages than this, sending fails.
MIN_PART_BYTES = 64 * 1024
#: Before a smaller message, returning free memory to the system is not worth its time.
_TRIM_BYTES = 16 * MIB
#: The most files that are kept for later updates.
_KEPT_FILES = 16
#: Time limits for missing parts, in seconds. The docstring above explains them.
STOOD_STILL_S = 570.0
FORGOTTEN_S = 600.0
MISSING_S = 60.0

#: Headers of parts and notices.
NAME = "parts"
PLACE = "parts_place"
SIZE = PARTS_SIZE
OFFSET = "parts_offset"
LENGTH = "parts_length"
#: In a compressed part: its size before.
COMPRESSED = "parts_compressed"
#: In the message before a model's parts: they belong to a new version, whose notice will follow.
AHEAD = "parts_ahead"
#: In the notice of a rounded model: the prefix of the headers for the exact model's parts.
EXACT = "parts_exact."
PART = "part"
#: A message that only finds out whether a queue for parts exists. Receivers ignore it.
TRIAL = Envelope(b"", PART)


def is_large(envelope: Envelope) -> bool:
    """Returns whether this model or update is better sent in parts."""
    content = envelope.content
    is_for_sites = isinstance(content, GlobalModel) and content.plan.residents is not None
    whole = LARGE_FOR_SITES_BYTES if is_for_sites else LARGE_BYTES
    return (envelope.on_request or whole < envelope.size) and envelope.size <= MAX_BODY_BYTES


@dataclass(frozen=True, slots=True)
class Parts:
    """The headers that each part and the notice have. They describe the whole message."""

    name: str
    #: The size of the whole message in bytes.
    size: int
    #: The place in a stream after which the parts begin.
    offset: int = 0
    #: The size of each part but the last.
    length: int = MAX_PART_BYTES
    #: Only for the sender: whether it compresses the parts that get shorter by this.
    compresses: bool = False

    @classmethod
    def of(cls, headers: Mapping[str, int | str], prefix: str = "") -> Self | None:
        """Read these headers. Returns None if they are invalid, or if there are no parts."""
        name = headers.get(prefix + NAME)
        size = headers.get(prefix + SIZE)
        offset = headers.get(prefix + OFFSET, 0)
        if not isinstance(name, str) or not isinstance(size, int) or not isinstance(offset, int):
            return None
        length = headers.get(prefix + LENGTH, MAX_PART_BYTES)
        if not isinstance(length, int) or min(size, length) <= 0 or offset < 0:
            return None
        return cls(name, size, offset, length)

    @classmethod
    def anew(cls, size: int, length: int = PART_BYTES) -> Self:
        """Describe a message of ``size`` bytes. The message's parts get a new, random name."""
        return cls(secrets.token_hex(8), size, 0, length)

    def headers(self) -> dict[str, int | str]:
        """Returns the headers that ``of`` reads."""
        return {NAME: self.name, SIZE: self.size, OFFSET: self.offset, LENGTH: self.length}

    def begin(self, ahead: bool = False) -> Envelope:
        """Returns an empty message that marks where in the stream the parts begin."""
        return Envelope(b"", PART, self.name, self.headers() | ({AHEAD: 1} if ahead else {}))

    def cut(self, whole: Envelope, place: int = 0) -> Iterator[Envelope]:
        """Yields the parts of a message, or of its rest that begins at ``place``."""
        missing = length = self.length
        part: list[memoryview] = []
        for piece in whole.pieces():
            view = memoryview(piece)
            while len(view):
                part.append(view[:missing])
                view = view[missing:]
                missing -= len(part[-1])
                if not missing:
                    yield self._part(place, b"".join(part))
                    place += length
                    missing = length
                    part = []
        if part:
            yield self._part(place, b"".join(part))

    def _part(self, place: int, body: bytes) -> Envelope:
        headers = {**self.headers(), PLACE: place}
        if self.compresses and len(packed := compress(body)) < len(body):
            headers[COMPRESSED], body = len(body), packed
        return Envelope(body, PART, f"{self.name}:{place}", headers)

    def notice(self, whole: Envelope) -> Envelope:
        """Returns the notice that announces these parts."""
        return notice_of(whole, self.headers())


def notice_of(whole: Envelope, more: Mapping[str, int | str]) -> Envelope:
    """Returns a copy of this message with more headers, and without its tensors. If the message is
    already encoded, the notice has an empty body.
    """
    head = whole.content
    bare = head.model_copy(update={"tensors": {}}) if isinstance(head, Message) else b""
    return dataclasses.replace(whole, content=bare, headers={**whole.headers, **more})


def reassemble_message(notice: Envelope, body: Buffer | Message) -> Envelope:
    """Returns the whole message: the notice's headers with the body from all parts."""
    headers = {k: v for k, v in notice.headers.items() if not k.startswith(NAME)}
    return dataclasses.replace(notice, content=body, headers=headers)


class InMemory:
    """Holds the body of one message in memory while its parts arrive."""

    def __init__(self, size: int) -> None:
        if size > _TRIM_BYTES:
            trim_memory()  # glibc keeps freed arrays, whose memory a mapping cannot use
        self._map = mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
        # Use large pages. With small ones, the first access takes longer than filling the page.
        with suppress(AttributeError, OSError):  # some systems have no large pages
            self._map.madvise(mmap.MADV_HUGEPAGE)

    def write(self, place: int, body: Buffer) -> None:
        """Write a part's bytes at this position in the body."""
        self._map[place : place + len(body)] = body

    def take(self) -> memoryview:
        """Returns the whole body, read-only. The memory is freed after the last reference."""
        return memoryview(self._map).toreadonly()

    def close(self) -> None:
        """Does nothing, because the memory is freed after the last reference."""


class InFile:
    """Holds the body of one message in a temporary file while its parts arrive. Updates use this
    class, because many can arrive at the same time. Raises: CannotKeep if the disk is full.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._taken: weakref.ref[mmap.mmap] | None = None
        with self._explain_os_errors():
            self._file = tempfile.TemporaryFile(dir=folder, buffering=0)  # noqa: SIM115
        weakref.finalize(self, self._file.close)

    @property
    def is_free(self) -> bool:
        """Whether the body was taken, and its last view is gone."""
        return self._taken is not None and self._taken() is None

    def begin(self, size: int) -> None:
        """Begin a message of this size in a new or free file."""
        self._taken = None
        with self._explain_os_errors():
            self._file.truncate(size)

    def write(self, place: int, body: Buffer) -> None:
        """Write a part's bytes at this position in the body."""
        view = memoryview(body)
        with self._explain_os_errors():
            while len(view):
                written = os.pwrite(self._file.fileno(), view, place)
                view = view[written:]
                place += written

    def take(self) -> memoryview:
        """Returns the whole body, read-only. The system reads the body from the file as needed,
        and can free the body's memory.
        """
        with self._explain_os_errors():
            body = mmap.mmap(self._file.fileno(), 0, access=mmap.ACCESS_READ)
        self._taken = weakref.ref(body)
        return memoryview(body)

    def close(self) -> None:
        """Delete an incomplete body. Any other file is closed after the last reference."""
        if self._taken is None:
            self._file.close()

    @contextmanager
    def _explain_os_errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise CannotKeep(
                f"there is no space in {self._folder} for updates that arrive in parts "
                f"({error.strerror}). The broker keeps these updates: free some disk space, and "
                "start again"
            ) from error


class UpdateFiles:
    """Lets an update overwrite the file of one that nobody reads any more. A new file needs new
    pages in the system's cache, which in a virtual machine can take longer than all the rest of
    receiving. Parts cover a complete message without a gap, so no earlier byte remains in it.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._newest: deque[InFile] = deque(maxlen=_KEPT_FILES)

    def allocate(self, size: int) -> InFile:
        """Returns a file for a message of this size. Raises: CannotKeep."""
        file = next((one for one in self._newest if one.is_free), None)
        if file is None:
            self._newest.append(file := InFile(self._folder))
        file.begin(size)
        return file

    def release(self) -> None:
        """Let each file disappear as soon as its update no longer needs it."""
        self._newest.clear()


class ReceivedParts:
    """The received parts of one message."""

    def __init__(
        self, parts: Parts, allocate: Callable[[int], InMemory | InFile], skip: int = 0
    ) -> None:
        """allocate: returns memory for the whole message. It is called when the first part arrives.
        skip: how many bytes at the beginning are not needed.
        """
        self.parts = parts
        self._allocate = allocate
        self._body: InMemory | InFile | None = None
        #: The length of each part, by its place.
        self._lengths: dict[int, int] = {}
        #: How many bytes at the beginning have arrived without a gap.
        self.prefix = skip

    @property
    def complete(self) -> bool:
        """Whether all parts have arrived."""
        return self.prefix == self.parts.size

    @property
    def missing(self) -> int:
        """How many parts are still to come, if they come in order."""
        return -((self.prefix - self.parts.size) // self.parts.length)

    def add(self, part: Envelope) -> None:
        """Store a part, unless it is already stored or does not fit. Raises: CannotKeep."""
        place, body = part.headers.get(PLACE), part.body
        if isinstance(size := part.headers.get(COMPRESSED), int):
            body = decompress(body, size) if size <= MAX_PART_BYTES else b""
        length = len(body)
        if not isinstance(place, int) or place in self._lengths or not length:
            return
        if 0 <= place <= self.parts.size - length and self.parts.size <= MAX_BODY_BYTES:
            if self._body is None:
                self._body = self._allocate(self.parts.size)
            self._body.write(place, body)
            self._lengths[place] = length
            while self.prefix in self._lengths:
                self.prefix += self._lengths[self.prefix]
            if place == 0:
                self.parts = dataclasses.replace(self.parts, length=length)

    def take(self) -> memoryview:
        """Returns the whole body, read-only."""
        assert self._body is not None
        view = self._body.take()
        self.drop()
        return view

    def drop(self) -> None:
        """Free the memory or the file of a message that is no longer needed."""
        if self._body is not None:
            self._body.close()
        self._body = None
