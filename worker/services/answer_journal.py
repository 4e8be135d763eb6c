"""A worker's journal lists the answers that the worker has sent: one JSON object per line, for
people and for programs that check a run.

The worker writes ``sending`` before an answer leaves, and ``confirmed`` after the broker has
accepted it. Each line is written to the file before the next action begins. So two rules hold even
if the worker is killed. Every answer with a ``confirmed`` line is in the broker or in the ledger.
And every answer of this worker that is in the broker or in the ledger has a ``sending`` line. If an
answer is sent twice, the journal has two lines of each kind.
"""

import json
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TextIO, cast

from fluffle.broker import Envelope, WorkerPort
from fluffle.schemas import UserError

#: Every journal starts with these bytes.
_START = b'{"at": '


class AnswerJournal:
    """Keeps a file that lists the messages that a worker has sent. Without a path, the object
    records nothing. Thread-safe: all slots share one journal.
    """

    def __init__(self, path: Path | None = None) -> None:
        """Raises: UserError if the file cannot be written."""
        self._lock = threading.Lock()
        self._file: TextIO | None = None
        if path is not None:
            try:
                path.parent.mkdir(parents=True, exist_ok=True)
                _check_is_journal(path)
                self._file = path.open("a", encoding="utf-8")
            except OSError as error:
                raise _cannot_write(str(path), error) from error

    def around(self, port: WorkerPort) -> WorkerPort:
        """Returns a port that works like this one, and lists its answers in this journal."""
        return port if self._file is None else cast(WorkerPort, _JournalPort(port, self._write))

    def _write(self, what: str, envelope: Envelope) -> None:
        """Raises: UserError if the file cannot be written."""
        assert self._file is not None
        line = {
            "at": round(time.time(), 3),
            "what": what,
            "type": envelope.type,
            "update_id": envelope.message_id,
            "base_version": envelope.headers.get("base_version"),
            "bytes": envelope.size,
        }
        with self._lock:
            try:
                self._file.write(json.dumps(line) + "\n")
                self._file.flush()
            except OSError as error:
                raise _cannot_write(self._file.name, error) from error


@dataclass(eq=False)
class _JournalPort:
    port: WorkerPort
    write: Callable[[str, Envelope], None]

    def submit(self, envelope: Envelope) -> None:
        self.write("sending", envelope)
        self.port.submit(envelope)
        self.write("confirmed", envelope)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.port, name)


def _check_is_journal(path: Path) -> None:
    """Check that a file at this path is a journal. Raises: UserError, OSError."""
    if not path.is_file():
        return  # a missing file, a pipe or a device is allowed
    with path.open("rb") as file:
        start = file.read(len(_START))
    if start and start != _START:
        raise UserError(
            f"--journal {path} already exists and is not a journal. Choose another file name."
        )


def _cannot_write(path: str, error: OSError) -> UserError:
    return UserError(f"cannot write the journal {path}: {error.strerror or error}")
