"""The entries of the log through which a ledger is replicated. If an entry refers to files, these
files are sent before the entry.

An entry is one transaction of the leader as SQL, or a copy of the whole folder. An entry is encoded
as msgpack, and sent in one or several messages. Files are also sent in parts. The name of a file
contains the hash of its bytes.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import msgpack

from fluffle.base.sizes import MIB
from fluffle.broker import Envelope
from fluffle.schemas.codec import Buffer

#: Types of messages.
ENTRY = "ledger-entry"
FILE = "ledger-file"
#: The size of a part in bytes. Every broker accepts messages of this size.
PART_BYTES = MIB


class LogPosition(NamedTuple):
    """Identifies an entry of the log by its number, its id and its place in the stream."""

    number: int
    id: str
    place: int


@dataclass(frozen=True, slots=True)
class LogEntry:
    """One change in a ledger. Through the log, the leader sends each change to all other hosts."""

    id: str
    #: The id of the entry's predecessor. The entry is valid only if the last valid entry before it
    #: has this id.
    after: str
    #: The number of this entry, which is 1 more than the predecessor's number. 0 marks an entry
    #: that is never valid.
    number: int
    #: The run folder's name.
    run: str = ""
    #: Whether the run has ended.
    over: bool = False
    #: SQL statements, each with the parameters of all its executions.
    statements: Sequence[tuple[str, Sequence[Any]]] = ()
    #: Weights files that the run no longer needs.
    gone: Sequence[str] = ()
    #: Files that were sent with the entry.
    files: Sequence[str] = ()
    #: If the entry is a copy of the folder, this is the name of the ledger in ``files``.
    database: str = ""
    #: If the entry is a copy of the folder, this is the size of the copy in bytes.
    size: int = 0

    def messages(self) -> Iterator[Envelope]:
        """Returns the messages that contain this entry."""
        body = msgpack.packb({name: getattr(self, name) for name in self.__slots__})
        parts = range(0, len(body), PART_BYTES)
        for i, start in enumerate(parts):
            headers: dict[str, int | str] = {"run": self.run, "part": i, "parts": len(parts)}
            yield Envelope(body[start : start + PART_BYTES], ENTRY, self.id, headers)


def file_messages(run: str, entry: str, path: Path, name: str) -> Iterator[Envelope]:
    """Returns the messages that contain this file, for the entry with this id."""
    with path.open("rb") as file:
        start = 0
        while body := file.read(PART_BYTES):
            yield Envelope(body, FILE, entry, {"run": run, "file": name, "start": start})
            start += len(body)


def reassemble_entry(message: Envelope, waiting: dict[str, dict[int, Buffer]]) -> LogEntry | None:
    """Add a part of an entry to ``waiting``. Returns the whole entry if no part is missing any
    more; otherwise None. A part may arrive twice, and parts of several entries may be mixed.
    """
    parts = waiting.setdefault(message.message_id, {})
    parts[int(message.headers["part"])] = message.body
    if len(parts) < int(message.headers["parts"]):
        return None
    waiting.clear()  # incomplete entries came from an earlier leader
    return LogEntry(**msgpack.unpackb(b"".join(parts[i] for i in sorted(parts))))
