"""Reads a connection's credentials again when their files change, and logs each refusal once.

    connect ─> refused ─> log it once ─> wait 2 s, 4 s, … 10 minutes ─┬─> connect
                                            └─ a file has changed ────┘

Without the pauses, the process of a deleted user would be refused twenty times a minute, and fill
the broker's log. When the password's file changes, the process tries again within two seconds.
"""

import logging
from collections.abc import Callable, Sequence
from pathlib import Path

import pika

_log = logging.getLogger(__name__)


class Credentials:
    """The parameters for connecting to one host. The parameters come from a URL, and from files
    with passwords and certificates. These files may change.
    """

    def __init__(self, read: Callable[[], pika.URLParameters], files: Sequence[Path]) -> None:
        """read: returns the parameters, from the files. Raises: the errors of ``read``."""
        self._read = read
        self._files = files
        self._stamp = self._stat_files()
        self._parameters = read()

    def changed(self) -> bool:
        """Returns whether one of the files has changed since the parameters were read."""
        return self._stat_files() != self._stamp

    def current(self) -> pika.URLParameters:
        """Returns the parameters. If files have changed, reads them again."""
        stamp = self._stat_files()
        if stamp != self._stamp:
            self._parameters = self._read()
            self._stamp = stamp
        return self._parameters

    def _stat_files(self) -> tuple[object, ...]:
        return tuple(map(_file_signature, self._files))


class Refusals:
    """Logs why the broker refuses a port's logins: each reason once, until a login succeeds."""

    def __init__(self) -> None:
        self._said: set[str] = set()

    def say(self, text: str) -> None:
        """Log a refusal that lasts until a person changes the broker's settings or a file."""
        if text not in self._said:
            self._said.add(text)
            _log.warning(
                "%s; trying again, with longer and longer pauses. If a file with a password or "
                "certificate changes, the next attempt starts at once",
                text,
            )

    def over(self) -> None:
        """A login has succeeded, so from now on log every reason again."""
        self._said.clear()


def _file_signature(path: Path) -> tuple[int, int, int] | None:
    try:
        status = path.stat()
    except OSError:
        return None
    return status.st_ino, status.st_mtime_ns, status.st_size
