"""Stores tensors in files. Each file is written completely and durably before a record contains its
name.
"""

import hashlib
import re
from collections.abc import Callable, Iterable
from concurrent.futures import Executor, ThreadPoolExecutor
from functools import partial
from pathlib import Path

from fluffle.aggregator.ledger.disk import explain_write_errors, write_error
from fluffle.aggregator.mapped_tensors import SPILLED, MappedFile, file_of, map_tensors
from fluffle.base.durable_files import sync, sync_folder
from fluffle.base.hard_links import link
from fluffle.base.private_folders import PRIVATE
from fluffle.base.sizes import MIB
from fluffle.schemas import Tensors, UserError
from fluffle.schemas.codec import Buffer, iter_pack, unpack

#: The folder of these files in a run folder.
WEIGHTS = "weights"
SUFFIX = ".msgpack"
_EPOCH = re.compile(r"-e(\d+)-")
#: Above this number of bytes, hashing in another thread saves time.
_LARGE = MIB


class StaleLeader(Exception):
    """Another aggregator leads this run now. This aggregator must stop, and must not record
    anything.
    """


class WeightsStore:
    """The files with weights in a run folder. A file's name has the version, the epoch and the
    hash of the weights, so no file is ever overwritten.
    """

    def __init__(self, folder: Path, durable: bool = True) -> None:
        self._durable = durable
        self.folder = folder / WEIGHTS

    def write(self, kind: str, version: int, epoch: int, tensors: Tensors) -> str:
        """Write weights to a new file that survives a loss of power. Returns the file's name.
        If a file has these weights already, it only gets this name as well.

        Raises: UserError if the disk is full; StaleLeader if a later leader has deleted the
        file.
        """
        if not self.folder.exists():
            # Do not make the run folder. If it is missing, somebody has deleted it, and it must not
            # appear again.
            with explain_write_errors(self.folder):
                self.folder.mkdir(PRIVATE)
                sync_folder(self.folder.parent)
        source = file_of(tensors)
        head = {"kind": kind, "version": version}
        pieces = [source.body] if source else [*iter_pack(head, tensors)]  # views, not copies
        name = f"{kind}-v{version:06d}-e{epoch}-"
        temporary = self.folder / f"{name}new.tmp"
        try:
            if temporary.exists():  # a leftover may be a link to a file that is in use
                temporary.unlink()
            is_linked = source is not None and link(source.path, temporary)
            # Hash a large model in another thread, because hashing takes at least as long as
            # writing.
            mode = "r+b" if is_linked else "wb"
            with ThreadPoolExecutor(1) as beside, temporary.open(mode) as file:
                hashing = partial(_hash_for_name, pieces, source)
                digest = start_hashing(beside, hashing, sum(map(len, pieces)))
                file.writelines(() if is_linked else pieces)
                if self._durable:
                    file.flush()
                    sync(file.fileno())
            name += digest() + SUFFIX
            temporary.rename(self.folder / name)
            if self._durable:
                sync_folder(self.folder)
        except (OSError, ValueError) as error:
            temporary.unlink(missing_ok=True)
            if isinstance(error, FileNotFoundError) and self.folder.exists():
                raise StaleLeader(f"{temporary.name} was deleted by a later leader") from error
            if isinstance(error, OSError):
                raise write_error(self.folder, error) from error
            raise
        return name

    def read(self, name: str) -> Tensors:
        """Returns the tensors in a file. The caller may change these tensors. Raises: UserError if
        the file's bytes have changed.
        """
        try:
            body = (self.folder / name).read_bytes()
        except OSError as error:
            raise UserError(f"cannot read {self.folder / name}: {error.strerror}") from error
        if not self.intact(name, body):
            raise UserError(
                f"{self.folder / name} is damaged: its contents do not match the hash in its name"
            )
        tensors = unpack(body)[1] or {}
        return {key: array.copy() for key, array in tensors.items()}

    def mapped(self, name: str) -> Tensors | None:
        """Returns the tensors of an intact file, which stay in this file; None if the file cannot
        be mapped.
        """
        try:
            with (self.folder / name).open("rb") as file:
                return map_tensors(file, self.folder / name)
        except OSError:
            return None

    def intact(self, name: str, body: bytes | None = None) -> bool:
        """Returns True if the file exists and its bytes have the hash in its name."""
        path = self.folder / name
        if body is None:
            if not path.exists():
                return False
            body = path.read_bytes()
        return name.removesuffix(SUFFIX).endswith(hashlib.sha256(body).hexdigest()[:16])

    def keep(self, names: set[str], epoch: int) -> None:
        """Delete all files of this epoch and earlier epochs, except the files in ``names``.

        Files of later epochs stay. Files of later epochs exist if another leader took over while
        this process was suspended. The new leader may have just written a file that no row of the
        ledger names yet.
        """
        with explain_write_errors(self.folder):
            paths = [*self.folder.iterdir()]
        for path in paths:
            its = _EPOCH.search(path.name)
            if path.name not in names and its is not None and int(its[1]) <= epoch:
                self.discard(path.name)

    def discard_spilled(self) -> None:
        """Delete the spilled updates that a crash has left behind."""
        for path in self.folder.glob(f"*{SPILLED}"):
            self.discard(path.name)

    def discard(self, name: str) -> None:
        """Delete a file that the ledger does not name. Raises: UserError if the file cannot be
        deleted.
        """
        path = self.folder / name
        try:
            path.unlink(missing_ok=True)
        except OSError as error:
            raise write_error(path, error, "delete") from error


def start_hashing(beside: Executor, hashing: Callable[[], str], size: int) -> Callable[[], str]:
    """Returns a function that returns the hash. If there are many bytes (``size``), ``hashing``
    starts at once in another thread. Otherwise, the returned function computes the hash itself,
    which is faster.
    """
    return beside.submit(hashing).result if size > _LARGE else hashing


def _hash_for_name(pieces: Iterable[Buffer], source: MappedFile | None) -> str:
    if source is not None and source.path.suffix == SUFFIX:
        return source.path.stem[-16:]
    digest = hashlib.sha256()
    for piece in pieces:
        digest.update(piece)
    return digest.hexdigest()[:16]
