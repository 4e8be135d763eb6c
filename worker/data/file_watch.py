"""Says when the files of a task should be read again."""

import os
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from math import inf
from pathlib import Path
from typing import NamedTuple

#: Files are at rest if they stay the same for so many seconds. Others are read after the tries.
_REST_S = 0.5
_TRIES = 6
#: Looking at many files takes at most this share of the time.
_SHARE = 0.05
#: After so many readings without news, each further one doubles a pause, up to a limit. A folder of
#: data may have a log, for example.
_FREE_READINGS = 2
_LONGEST_PAUSE_S = 600.0
#: A reading that has failed is repeated after so many seconds, and then ever more rarely.
_FIRST_RETRY_S = 5.0
TEXT_TABLES = (".csv", ".tsv", ".jsonl", ".ndjson")


class FileFacts(NamedTuple):
    """What differs after a file has been written or replaced."""

    inode: int
    size: int
    mtime_ns: int
    ctime_ns: int


_Listing = dict[Path, FileFacts]
_UNREAD = FileFacts(0, 0, 0, 0)


class FileWatch:
    """Call ``begin`` before each reading, and ``end`` or ``fail`` after it."""

    def __init__(self) -> None:
        #: The files and folders to watch.
        self.paths: list[Path] = []
        self._read: _Listing = {}
        self._began_ns = 0
        self._is_reading = False
        self._look_at = 0.0
        self._in_vain = 0
        self._retry_s = _FIRST_RETRY_S
        self._retry_at = inf

    def begin(self) -> None:
        """Note that a reading begins."""
        self._began_ns = time.time_ns()
        self._is_reading = True

    def end(self, has_news: bool) -> None:
        """has_news: whether the reading has brought other rows."""
        if self._is_reading:  # otherwise, the task has kept its rows
            self._retry_s, self._retry_at = _FIRST_RETRY_S, inf
            self._note_read(has_news)

    def fail(self) -> None:
        """Note that the reading has failed. Its cause may pass, such as a lack of memory."""
        if list_files(self.paths) != self._read:  # a repetition must not delay the next look
            self._note_read(has_news=False)
        self._is_reading = False
        self._retry_at = time.monotonic() + self._retry_s
        self._retry_s = min(2 * self._retry_s, _LONGEST_PAUSE_S)

    def _note_read(self, has_news: bool) -> None:
        self._is_reading = False
        listing = list_files(self.paths)
        now = time.time_ns()
        is_first = not self._read
        self._read = {  # a file that has changed meanwhile counts as unread
            file: _UNREAD if self._began_ns <= facts.ctime_ns <= now else facts
            for file, facts in listing.items()
        }
        self._in_vain = 0 if has_news else min(self._in_vain + 1, 20)
        # If the files never rest, half of the time remains for other work.
        factor = int(self._read != listing and not is_first)
        if self._in_vain > _FREE_READINGS:
            factor = 2 ** (self._in_vain - _FREE_READINGS)
        pause_s = min(factor * (now - self._began_ns) / 1e9, _LONGEST_PAUSE_S)
        self._look_at = time.monotonic() + pause_s

    def has_changed(self) -> bool:
        """Returns whether the files may differ from those that were read. Call this at any rate."""
        started = time.monotonic()
        if started >= self._retry_at:
            return True
        if started < self._look_at:
            return False
        has_changed = list_files(self.paths) != self._read
        self._look_at = started + (time.monotonic() - started) / _SHARE
        return has_changed

    def expire(self) -> None:
        """Ask for a reading although nothing has changed."""
        self._read = dict.fromkeys(self._read, _UNREAD)

    def wait_for_rest(self) -> None:
        """Give a program that is writing a few seconds to finish."""
        listing = list_files(self.paths)
        for _ in range(_TRIES):
            time.sleep(_REST_S)
            before, listing = listing, list_files(self.paths)
            if before == listing:
                return

    def unfinished_file(self) -> Path | None:
        """Returns a changed table whose last line lacks its line break, if there is one."""
        for file, facts in list_files(self.paths).items():
            if facts != self._read.get(file) and file.suffix.lower() in TEXT_TABLES:
                with suppress(OSError), file.open("rb") as text:
                    text.seek(-2, os.SEEK_END)
                    if not text.read().rstrip(b"\0").endswith((b"\n", b"\r")):  # also UTF-16
                        return file
        return None


def list_files(paths: Iterable[Path]) -> _Listing:
    """Returns the files at these paths and below them."""
    listing: _Listing = {}
    for file in (file for path in paths for file in _files_at(path)):
        with suppress(OSError):  # it has just been renamed
            status = file.stat()
            listing[file] = FileFacts(
                status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns
            )
    return listing


def _files_at(path: Path) -> Iterator[Path]:
    """Leaves out hidden files, under whose names programs prepare new ones."""
    if os.path.isfile(path):
        yield path
    for folder, folders, names in os.walk(path):
        folders[:] = [name for name in folders if not name.startswith((".", "__pycache__"))]
        yield from (Path(folder, name) for name in names if not name.startswith("."))
