"""Stores complete updates in segment files, one after the other, as the aggregator received them.

An update's bytes are written when the update is aggregated, and synced once for each version or
partial checkpoint. So the bytes are durable before the ledger refers to them. If the aggregator
crashes in between, the segment has bytes to which no row of the ledger refers. But if a row refers
to an update's bytes, these bytes exist. A segment belongs to one epoch, so an old leader and its
successor never write to the same file. A segment is a sequence of msgpack maps, which any msgpack
reader can read.
"""

import hashlib
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, NamedTuple

from fluffle.aggregator.ledger.disk import explain_write_errors
from fluffle.base.checkpoint_fields import saved_fields
from fluffle.base.durable_files import sync, sync_folder
from fluffle.base.private_folders import PRIVATE
from fluffle.base.sizes import MIB
from fluffle.schemas.codec import Buffer

#: The folder of the segments in a run folder.
UPDATES = "updates"
#: The size in bytes at which a segment is closed and a new segment begins.
SEGMENT_BYTES = 256 * MIB


class ArchiveLocation(NamedTuple):
    """The place of an update in the archive, and the hash of the update's bytes."""

    segment: str
    start: int
    bytes: int
    sha256: str


class Archive:
    """Stores complete updates in files, so that versions can be recomputed later. Each leader
    writes its own files. Raises: UserError if the disk is full.
    """

    SAVED = saved_fields("_places")

    def __init__(self, folder: Path, epoch: int, durable: bool = True) -> None:
        self._folder = folder / UPDATES
        self._epoch = epoch
        self._durable = durable
        self._file: BinaryIO | None = None
        self._segments = 0
        self._size = 0
        self._places: dict[str, ArchiveLocation] = {}

    def add(self, update_id: str, body: Buffer) -> None:
        """Append an update to the open file. The update survives a loss of power only after a call
        of ``sync``.
        """
        with explain_write_errors(self._folder):
            file = self._file or self._begin()
            file.write(body)
        digest = hashlib.sha256(body).hexdigest()
        self._places[update_id] = ArchiveLocation(
            Path(file.name).name, self._size, len(body), digest
        )
        self._size += len(body)

    def sync(self) -> dict[str, ArchiveLocation]:
        """Make sure that all updates since the last call survive a loss of power. Returns the place
        of each update, by update id.
        """
        if self._file is not None:
            with explain_write_errors(self._folder):
                self._file.flush()
                if self._durable:
                    sync(self._file.fileno())
        if self._size > SEGMENT_BYTES:
            self.close()
        places = self._places
        self._places = {}
        return places

    def flush(self) -> None:
        """Hand all updates to the operating system."""
        if self._file is not None:
            with explain_write_errors(self._folder):
                self._file.flush()

    def close(self) -> None:
        """Close the open file. A second call does no harm."""
        file = self._file
        self._file = None
        if file is not None:
            with suppress(OSError):  # write and sync have reported a full disk already
                file.close()

    def _begin(self) -> BinaryIO:
        self._folder.mkdir(PRIVATE, exist_ok=True)
        self._segments += 1
        self._size = 0
        name = f"updates-e{self._epoch}-{self._segments:06d}.msgpack"
        # Never overwrite a segment, because the segment may be all that is left of an earlier run.
        self._file = (self._folder / name).open("xb")
        if self._durable:
            sync_folder(self._folder)
            sync_folder(self._folder.parent)
        return self._file


def read_archived_update(folder: Path, place: ArchiveLocation) -> bytes | None:
    """Returns the update that is stored at this place. Returns None if the bytes are missing or
    have changed.
    """
    try:
        with (folder / UPDATES / place.segment).open("rb") as file:
            file.seek(place.start)
            body = file.read(place.bytes)
    except OSError:
        return None
    return body if hashlib.sha256(body).hexdigest() == place.sha256 else None
