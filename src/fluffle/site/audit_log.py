"""The audit log of a site lists all messages that the site received and sent. Each line is a JSON
object, and hashes chain the lines.

Each line has two hashes. ``before`` is the hash of the previous line, and ``sha256`` is the hash of
the line's other fields::

    {"n": 0, "at": …, "what": "begin",    …, "before": "000…", "sha256": "a1…"}
    {"n": 1, "at": …, "what": "received", …, "before": "a1…",  "sha256": "b2…"}
    {"n": 2, "at": …, "what": "sending",  …, "before": "b2…",  "sha256": "c3…"}

If a line is edited, removed, added or moved, the chain breaks at this line. But if the end of the
log is cut off or replaced, the chain stays valid. So the site also stores the last line's hash
beside the log, in ``audit.jsonl.head``. The log must contain the hash that this second file stores.
The second file also shows whether the whole log is missing.

The two files reveal accidental damage. They also reveal changes by people who do not know about the
second file. But somebody could change both files. To detect this, keep the last line's hash in
another place. The site logs this hash when it starts and when it stops. ``fluffle audit verify``
prints the hash, and compares it with the value of its option ``--head``.

The line ``sending`` is on disk before the message leaves, so the log contains all messages that
were sent. After a crash, the line ``confirmed`` may be missing after a line ``sending``. The line
``recalled`` takes its place if the site has stopped trying to send the message. If a loss of power
has cut the last line short, the site removes this line at its next start, and records the removal
in the log.

The log also has these lines, with these contents:

- ``proposal``: the study's hash, the hash of each file, the asked amounts and the seed.
- ``retraction``: the study's hash, and its state afterwards.
- ``weights``: the size and the hash of a model that the site has fetched for an assessment.
- ``release``: the id of an error, the person and the time. The line ``sending`` has its text.
- ``decision``: the new state, the time, the person, the data's path, the mapping, and whether the
  approval requires the sandbox.
- ``process``: for each start of a training process: the study, the launcher, and whether it has the
  sandbox.
- ``run``: the study, the hashes of the code, the settings, the policy, the mapping, the columns'
  scales, and the fingerprint of the data (``data_sha256``).
- ``policy``: the whole policy after each change, or why its file cannot be read.
- ``sending``, ``event``, ``withheld``: every text of the message, in ``content``. If a privacy
  budget has replaced a letter's reasons, ``kept_back`` has them.
- ``count``: the charge for a noisy count of DP-SGD that was below the policy's minimum.
- ``verdict``: the id of an update, and ``counted`` or the reason for its rejection.

If somebody decides or releases an error while the site is stopped, the line is written at the next
start. During a training, the site reports every five seconds that it is at work. One line with the
field ``repeats`` stands for all these reports. If its field ``tells_pauses`` is true, the reports
also said for how long the training had made no progress. The log has no lines for acks to the
broker, or for the position of a download.
"""

import errno
import hashlib
import json
import os
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from fluffle.base.durable_files import make_folders, sync, sync_folder
from fluffle.base.errors import UserError

_FIRST = "0" * 64


class AuditLog:
    """A site's log of all messages that it received, sent or held back. Thread-safe, but only
    one process may use the log at a time.
    """

    def __init__(self, path: Path) -> None:
        """Raises: UserError if the log cannot be written, or if its chain is broken."""
        self.path = path
        self._lock = threading.Lock()
        try:
            make_folders(path.parent)
            lost = _drop_partial_line(path)
            self._count, self._head = verify(path) if has_begun(path) else (0, _FIRST)
            self._file = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
            self._kept = os.open(_head_of(path), os.O_WRONLY | os.O_CREAT, 0o600)
            sync_folder(path.parent)
        except OSError as error:
            raise UserError(f"cannot write the audit log {path}: {error.strerror}") from None
        self.add("begin", **({"cut_short": lost} if lost else {}))

    @property
    def head(self) -> str:
        """The hash of the last line."""
        return self._head

    def add(self, what: str, **about: Any) -> str:
        """Write a line to the log, and return its hash. The line is then on disk.

        Raises: UserError if the line cannot be written. After this error, the caller must not send
        anything.
        """
        with self._lock:
            entry = {"n": self._count, "at": round(time.time(), 3), "what": what, **about}
            entry["before"] = self._head
            entry["sha256"] = _hash(entry)
            try:
                self._append(_line(entry))
                self._count = self._count + 1
                self._head = str(entry["sha256"])
                # This file is not synced. So after a loss of power, the file may have an earlier
                # hash. An earlier hash is in the chain, too.
                os.pwrite(self._kept, f"{entry['sha256']}\n".encode(), 0)
            except OSError as error:
                raise UserError(
                    f"cannot write the audit log {self.path}: {error.strerror}. The site sends "
                    "nothing without the log."
                ) from None
            return self._head

    def _append(self, line: bytes) -> None:
        """Append the line durably, or not at all. Raises: OSError."""
        before = os.fstat(self._file).st_size
        try:
            if os.write(self._file, line) < len(line):  # the disk became full
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            sync(self._file)
        except OSError:
            os.ftruncate(self._file, before)
            raise

    def entries(self) -> Iterator[dict[str, Any]]:
        """Returns all entries so far."""
        return read(self.path)

    def close(self) -> None:
        """Close the log's files."""
        os.close(self._file)
        os.close(self._kept)


def has_begun(path: Path) -> bool:
    """Returns whether this log exists, or has existed."""
    return path.exists() or _head_of(path).exists()


def read(path: Path) -> Iterator[dict[str, Any]]:
    """Returns the entries of the log in a file, without checking whether they were changed."""
    try:
        with path.open("rb") as file:
            for number, line in enumerate(file):
                entry = json.loads(line)
                # If a line has a key twice, for example, a person and a JSON parser may read the
                # line differently. So each line must be exactly as the site wrote it.
                if not isinstance(entry, dict) or _line(entry) != line:
                    raise UserError(f"{path}: line {number + 1} is not an entry of an audit log")
                yield entry
    except OSError as error:
        raise UserError(f"cannot read {path}: {error.strerror}") from None
    except ValueError:
        raise UserError(f"{path}: line {number + 1} is not an entry of an audit log") from None


def verify(path: Path, head: str = "") -> tuple[int, str]:
    """Check that each line contains the right hash of the line before it. Returns the number of
    entries and the hash of the last entry.

    head: a hash that must be in the log, such as the last line's hash from an earlier check. The
    hash in the file beside the log must also be in the log. Raises: UserError that names the first
    wrong line.
    """
    kept = _head_of(path)
    if kept.exists() and not path.exists():
        raise UserError(
            f"{path} is missing, but {kept} shows that this log existed. The log shows how "
            "much of the site's approvals is used up, so restore the log. To start with a new "
            f"log, delete {kept}."
        )
    missing = {head, kept.read_text().strip() if kept.exists() else ""} - {""}
    before = _FIRST
    count = 0
    for entry in read(path):
        line = f"{path}: line {count + 1}"
        if entry.get("n") != count or entry.get("before") != before:
            raise UserError(
                f"{line} does not follow from the previous line: a line was removed, added or moved"
            )
        if entry.get("sha256") != _hash(entry):
            raise UserError(f"{line} was changed after it was written")
        before = entry["sha256"]
        count = count + 1
        missing.discard(before)
    if missing:
        raise UserError(
            f"{path} does not contain the entry {min(missing)}: the end of the log was cut off, "
            "or this is another log"
        )
    return count, before


def is_text_field(name: str) -> bool:
    """Returns whether a message's field of this name has a sentence, and not a name or a figure."""
    return name in ("text", "reason", "refusal", "closed", "why") or name.startswith("why_")


def texts_in(content: object, field: str = "") -> Iterator[str]:
    """Yields the sentences in the ``content`` of a line."""
    if isinstance(content, dict):
        for key, value in content.items():
            yield from texts_in(value, key)
    elif isinstance(content, list):
        for value in content:
            yield from texts_in(value, field)
    elif isinstance(content, str) and content and is_text_field(field):
        yield content


def _head_of(path: Path) -> Path:
    return path.with_name(f"{path.name}.head")


def _line(entry: dict[str, Any]) -> bytes:
    return (json.dumps(entry) + "\n").encode()


def _hash(entry: dict[str, Any]) -> str:
    bare = {key: value for key, value in entry.items() if key != "sha256"}
    return hashlib.sha256(json.dumps(bare, sort_keys=True).encode()).hexdigest()


def _drop_partial_line(path: Path) -> int:
    """Remove an incomplete last line. Returns the number of removed bytes."""
    if not path.exists():
        return 0
    with path.open("rb+") as file:
        content = file.read()
        whole = content.rfind(b"\n") + 1
        if whole < len(content):
            file.truncate(whole)
            sync(file.fileno())
    return len(content) - whole
