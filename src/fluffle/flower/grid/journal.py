"""The journal stores the answers of a run, so that the run can continue after a stop.

A ServerApp's state is in its Python objects, and cannot be stored. So the ServerApp starts again,
and gets the stored answers at once, until it is where it was.

The file is a row of entries, each with its turn, length and checksum before it. A later entry of a
turn replaces an earlier one. Turn 0 has the run's secret. The first damaged entry ends the journal.
"""

import logging
import os
import secrets
import shutil
import struct
import zlib
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from fluffle.aggregator.ledger.disk import explain_write_errors
from fluffle.base.durable_files import sync
from fluffle.flower.grid.transports import ClientReply
from fluffle.schemas import Tensors
from fluffle.schemas.codec import pack, unpack

_log = logging.getLogger(__name__)

JOURNAL = "replies.journal"
_PREFIX = struct.Struct("<QQI")
_STATE = "state/"
#: The fields of an answer besides its turn and its tensors.
_FACTS = ("worker", "failure", "seconds", "slept_s")
_SECRET = 0
_LARGE_BYTES = 2**30


@dataclass(frozen=True)
class MessageRecord:
    """What has become of a message."""

    #: The message's ``digest_of``.
    digest: str
    answer: ClientReply | None
    #: Under the real clock: why the ServerApp has not received a reply.
    missed: str = ""
    #: Whether the ServerApp can pull the reply after its time-out. Release 0.3.0 dropped it.
    may_be_late: bool = True


class MessageJournal:
    """The journal in a run folder. Methods raise a UserError if it cannot be written."""

    def __init__(self, folder: Path) -> None:
        self._path = folder / JOURNAL
        #: Where each turn's entry begins, and its length.
        self._places: dict[int, tuple[int, int]] = {}
        self.size = 0
        with explain_write_errors(self._path):
            # The replies reveal something about the clients' data.
            self._file = open(os.open(self._path, os.O_RDWR | os.O_CREAT, 0o600), "r+b")  # noqa: SIM115
            self._read_places()
            self._file.truncate(self.size)

    def find(self, turn: int) -> MessageRecord | None:
        """Returns the turn's newest entry, which may be from an earlier start."""
        if turn not in self._places:
            return None
        head, tensors = self._read(turn)
        may_be_late = head.get("may_be_late", False)
        if "worker" not in head:
            return MessageRecord(head["digest"], None, head["missed"], may_be_late)
        reply = {name: array for name, array in tensors.items() if not name.startswith(_STATE)}
        state = {
            name.removeprefix(_STATE): array.copy()
            for name, array in tensors.items()
            if name.startswith(_STATE)
        }
        kept = state if head["has_state"] else None
        answer = ClientReply(turn, reply=reply, state=kept, **{name: head[name] for name in _FACTS})
        return MessageRecord(head["digest"], answer, head["missed"], may_be_late)

    def forget_failures(self, after: int) -> None:
        """Let clients try again that have failed after this turn."""
        for turn in [turn for turn in self._places if turn > after]:
            if self._read(turn)[0].get("failure"):
                del self._places[turn]

    def add(self, turn: int, entry: MessageRecord) -> None:
        """Store what has become of a turn's message."""
        head: dict[str, Any] = {"digest": entry.digest, "missed": entry.missed}
        head["may_be_late"] = entry.may_be_late
        tensors: Tensors = {}
        if (answer := entry.answer) is not None:
            head |= {name: getattr(answer, name) for name in _FACTS}
            head["has_state"] = answer.state is not None
            tensors = answer.reply | {_STATE + k: a for k, a in (answer.state or {}).items()}
        self._write(turn, head, tensors)

    def secret(self) -> int:
        """Returns 128 random bits, the same at each start of the run."""
        if _SECRET in self._places:
            return int(self._read(_SECRET)[0]["secret"], 16)
        secret = secrets.token_hex(16)
        self._write(_SECRET, {"secret": secret}, {})
        return int(secret, 16)

    def save(self) -> None:
        """Let the entries survive a loss of power."""
        if not self._file.closed:
            with explain_write_errors(self._path):
                sync(self._file.fileno())

    def delete(self) -> None:
        """Delete the journal, and store nothing more."""
        self.close()
        self._places.clear()
        self._path.unlink(missing_ok=True)

    def close(self) -> None:
        """Close the file."""
        self._file.close()

    def _read_places(self) -> None:
        whole = self._path.stat().st_size
        while whole - self.size >= _PREFIX.size:
            turn, length, checksum = _PREFIX.unpack(self._file.read(_PREFIX.size))
            start = self.size + _PREFIX.size
            if length > whole - start or _checksum(turn, self._file.read(length)) != checksum:
                return
            self._places[turn] = start, length
            self.size = start + length

    def _read(self, turn: int) -> tuple[dict[str, Any], Tensors]:
        start, length = self._places[turn]
        self._file.seek(start)
        head, tensors = unpack(self._file.read(length))
        return head, tensors or {}

    def _write(self, turn: int, head: dict[str, Any], tensors: Tensors) -> None:
        if self._file.closed:
            return
        body = pack(head, tensors)
        with explain_write_errors(self._path):
            if self.size + len(body) > shutil.disk_usage(self._path).free:
                _log.warning(
                    f"{self._path} has taken half of the free disk space, so it is deleted. After "
                    "a stop, this run must train from its first round again."
                )
                self.delete()
                return
            self._file.seek(self.size)
            self._file.writelines([_PREFIX.pack(turn, len(body), _checksum(turn, body)), body])
            self._file.flush()
        before = self.size
        self._places[turn] = before + _PREFIX.size, len(body)
        self.size += _PREFIX.size + len(body)
        if before <= _LARGE_BYTES < self.size:
            _log.info(
                f"{self._path} has 1 GiB and grows. It lets the run continue after a stop, and is "
                "deleted when the run has finished."
            )


def _checksum(turn: int, body: bytes) -> int:
    """Never 0 for an empty body, because a loss of power may leave zeros in a file."""
    return zlib.crc32(body, zlib.crc32(f"turn {turn}".encode()))
