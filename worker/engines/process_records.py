"""Lets the processes on one machine tell each other facts, through files in a folder.

Each process has a record, and locks a file beside it for as long as it lives. The system frees this
lock when the process ends in any way, so the record of a killed process does not count.
"""

import json
import secrets
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from filelock import FileLock, Timeout

Record = dict[str, Any]


class ProcessRecords:
    """This process's record, and those of the other processes that use the same folder."""

    def __init__(self, folder: Path, wait_s: float, on_error: Callable[[str], object]) -> None:
        """wait_s: how long to wait for the lock, which a paused process would keep for ever.
        on_error: gets the reason if the folder cannot be used.
        """
        self._folder = folder
        self._on_error = on_error
        self._wait_s = wait_s
        self._own = self._folder / f"{secrets.token_hex(8)}.json"
        self._alive = _lock_of(self._own)

    @contextmanager
    def locked(self) -> Iterator[list[Record]]:
        """Yields the records of the other living processes. Only one process at a time is inside.

        If the folder cannot be used, yields no records.
        """
        with ExitStack() as stack:
            others = []
            try:
                self._folder.mkdir(parents=True, exist_ok=True)
                stack.enter_context(FileLock(self._folder / "lock", timeout=self._wait_s))
                others = self._others()
            except OSError as error:
                self._report(error)
            yield others

    def write(self, record: Record) -> None:
        """Replace this process's record. If it follows from the others, hold ``locked``."""
        try:
            if not self._alive.is_locked:
                self._alive.acquire()
            # If the disk is full, the others must not find half a record.
            draft = self._own.with_suffix(".new")
            draft.write_text(json.dumps(record))
            draft.replace(self._own)
        except OSError as error:
            self._report(error)

    def _others(self) -> list[Record]:
        records = []
        for file in set(self._folder.glob("*.json")) - {self._own}:
            try:
                with _lock_of(file).acquire(timeout=0):
                    file.unlink()
                file.with_suffix(".lock").unlink(missing_ok=True)
            except Timeout:
                records.append(json.loads(file.read_text()))
        return records

    def _report(self, error: OSError) -> None:
        self._on_error(f"{self._folder} cannot be used: {error.strerror or error}")


def _lock_of(record: Path) -> FileLock:
    return FileLock(record.with_suffix(".lock"), thread_local=False)
