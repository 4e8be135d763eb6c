"""Lets the processes on one GPU tell each other facts, through files in the user's state folder.

Each process has a record, and locks a file beside it for as long as it lives. The system frees this
lock when the process ends in any way, so the record of a killed process does not count.
"""

from __future__ import annotations

import json
import logging
import secrets
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from filelock import FileLock, Timeout

from fluffle.base.logs import WarnOnce
from fluffle.worker.datasets.cache import state_folder
from fluffle.worker.engines.gpu_discovery import gpus

_warn = WarnOnce(logging.getLogger(__name__))

#: The folder for all GPUs in the state folder. It is the same in every release.
CARDS = "cards"

Record = dict[str, Any]


class GpuRecords:
    """The records of one topic, of all processes that use the same GPU as this process."""

    def __init__(self, topic: str, wait_s: float) -> None:
        """wait_s: how long to wait for the lock, which a paused process would keep for ever."""
        identity = next((gpu.identity for gpu in gpus().visible), "unknown")
        self._folder = state_folder() / CARDS / identity / topic
        self._wait_s = wait_s
        self._own = self._folder / f"{secrets.token_hex(8)}.json"
        self._alive = _lock_of(self._own)

    @contextmanager
    def locked(self) -> Iterator[list[Record]]:
        """Yields the records of the other living processes. No record changes meanwhile.

        If the folder cannot be used, logs a warning and yields no records.
        """
        with ExitStack() as stack:
            others = []
            try:
                self._folder.mkdir(parents=True, exist_ok=True)
                stack.enter_context(FileLock(self._folder / "lock", timeout=self._wait_s))
                others = self._others()
            except OSError as error:
                self._warn(error)
            yield others

    def write(self, record: Record) -> None:
        """Replace this process's record. Call this inside ``locked``."""
        try:
            if not self._alive.is_locked:
                self._alive.acquire()
            # If the disk is full, the others must not find half a record.
            draft = self._own.with_suffix(".new")
            draft.write_text(json.dumps(record))
            draft.replace(self._own)
        except OSError as error:
            self._warn(error)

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

    def _warn(self, error: OSError) -> None:
        _warn(
            f"This process uses the GPU as if it were alone, because {self._folder} cannot be "
            f"used: {error.strerror or error}"
        )


def _lock_of(record: Path) -> FileLock:
    return FileLock(record.with_suffix(".lock"), thread_local=False)
