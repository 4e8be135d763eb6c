"""Cuts files into the parts that travel. A part is compressed only once for all hosts."""

import os
import shutil
import tempfile
import threading
import weakref
import zlib
from collections.abc import Iterator
from contextlib import suppress
from typing import IO

from fluffle.hosts.agent.connection import COMPRESSED, PART_BYTES, PLAIN
from fluffle.hosts.copied_files import File

#: A part travels as it is unless it shrinks to this share. So does the rest of its file.
_WORTH_IT = 0.9
#: Compressed parts may take this share of the free space in the temporary folder.
_OF_DISK = 0.25


class FileParts:
    """Any thread may use this object."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._store: IO[bytes] | None = None
        self._room = 0
        #: The place and the size of each stored part, by its file's hash and its offset.
        self._stored: dict[tuple[str, int], tuple[int, int]] = {}
        #: For each file's hash, the offset from which compression does not pay.
        self._plain_from: dict[str, int] = {}

    def of(self, file: File, offset: int = 0) -> Iterator[tuple[bytes, int]]:
        """Yields the frames of a file from this offset on, each with the size of its content.
        Raises: OSError.
        """
        with file.open() as opened:
            opened.seek(offset)
            while content := opened.read(PART_BYTES):
                packed = self._compressed(file, offset, content)
                yield (PLAIN + content if packed is None else COMPRESSED + packed), len(content)
                offset += len(content)

    def _compressed(self, file: File, offset: int, content: bytes) -> bytes | None:
        with self._lock:
            if offset >= self._plain_from.get(file.sha256, file.size):
                return None
            if self._store is not None and (kept := self._stored.get((file.sha256, offset))):
                return os.pread(self._store.fileno(), kept[1], kept[0])
            packed = zlib.compress(content, 1)
            if len(packed) > _WORTH_IT * len(content):
                self._plain_from[file.sha256] = offset
                return None
            if file.is_unchanged:  # otherwise a restored file would still arrive wrong
                with suppress(OSError):  # the next host compresses it again
                    self._keep((file.sha256, offset), packed)
            return packed

    def _keep(self, key: tuple[str, int], packed: bytes) -> None:
        if self._store is None:
            self._room = int(_OF_DISK * shutil.disk_usage(tempfile.gettempdir()).free)
            self._store = tempfile.TemporaryFile(buffering=0)  # noqa: SIM115
            weakref.finalize(self, self._store.close)
        place = self._store.seek(0, os.SEEK_END)
        if place + len(packed) <= self._room and self._store.write(packed) == len(packed):
            self._stored[key] = place, len(packed)
