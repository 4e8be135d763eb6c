"""Tensors that are in a file instead of memory. To their readers, they are read-only arrays.

The system reads the parts that are used, and counts them as this process's memory. So code that
reads many such arrays calls ``have_read``, which gives these parts back. An array stays valid if
its file is deleted. The file's disk space is free when its last array is gone.
"""

import logging
import mmap
import secrets
import tempfile
import weakref
from collections.abc import Iterable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import IO, NamedTuple

import numpy as np

from fluffle.base.sizes import MIB, human_bytes
from fluffle.schemas import Tensors
from fluffle.schemas.codec import iter_pack, unpack
from fluffle.schemas.rows import RowArray
from fluffle.schemas.tensors import Array

_log = logging.getLogger(__name__)

#: Tensors with fewer bytes stay in memory, which is faster.
LARGE_BYTES = 4 * MIB
#: A file's parts are given back whenever this many of its bytes have been read.
_HELD_BYTES = MIB
#: How the name of a spilled file ends. Such a name may be deleted at any time.
SPILLED = ".spilled.tmp"


class MappedFile(NamedTuple):
    """The name that a file had when it was mapped, and its bytes."""

    path: Path
    body: memoryview


class _Mapping(mmap.mmap):
    """The bytes of a file."""

    path: Path | None = None
    #: The ``_layout`` of the file's tensors.
    layout: object = None
    _held = 0

    def have_read(self, size: int) -> None:
        self._held += size
        if self._held >= _HELD_BYTES:
            self._held = 0
            # The whole file, because the system also maps the neighbours of what is read.
            self.madvise(mmap.MADV_DONTNEED)


def is_large(tensors: Tensors) -> bool:
    """Returns whether these tensors belong in a file."""
    return sum([array.nbytes for array in tensors.values()]) >= LARGE_BYTES


def map_tensors(file: IO[bytes], path: Path | None) -> Tensors:
    """Returns the tensors of a file that ``codec.packed`` has made. The file may then be closed,
    but must never change. Raises: OSError.
    """
    # Without trackfd, the file is not kept open. A process may open only few files.
    mapping = _Mapping(file.fileno(), 0, access=mmap.ACCESS_READ, trackfd=False)
    tensors = unpack(memoryview(mapping))[1] or {}
    mapping.path, mapping.layout = path, _layout(tensors)
    return tensors


def file_of(tensors: Tensors) -> MappedFile | None:
    """Returns the file that has exactly these tensors under these names, if it had a name."""
    mapping = next(map(_mapping_of, tensors.values()), None)
    if mapping is None or mapping.path is None or mapping.layout != _layout(tensors):
        return None
    return MappedFile(mapping.path, memoryview(mapping))


def spill_to_disk(tensors: Tensors, folder: Path | None, is_named: bool = False) -> Tensors:
    """Returns tensors that nobody changes, and that keep nothing else in memory. Large ones are in
    a file in this folder, unless the folder is None.

    is_named: whether the file has a name as long as its tensors live, so that the ledger can take
    it over. A crash leaves such a file behind.
    """
    if folder is not None and is_large(tensors):
        try:
            with ExitStack() as cleanup:
                path = folder / f"{secrets.token_hex(8)}{SPILLED}" if is_named else None
                if path is not None:
                    cleanup.callback(_delete, path)
                with path.open("x+b") if path else tempfile.TemporaryFile(dir=folder) as file:
                    file.writelines(iter_pack({}, tensors))
                    file.flush()
                    mapped = map_tensors(file, path)
                weakref.finalize(_mapping_of(next(iter(mapped.values()))), cleanup.pop_all().close)
                return mapped
        except OSError as error:
            size = human_bytes(sum(array.nbytes for array in tensors.values()))
            _log.warning(
                f"cannot write to {folder} ({error.strerror}), so an update of {size} stays in "
                "memory",
                extra={"kind": "stays in memory"},
            )
    return {key: array if _is_own(array) else array.copy() for key, array in tensors.items()}


def _is_own(array: Array | RowArray) -> bool:
    if isinstance(array, RowArray):
        return True
    return array.flags.owndata and array.flags.c_contiguous and not array.flags.writeable


def is_mapped(array: Array) -> bool:
    """Returns whether the array is in a file."""
    return _mapping_of(array) is not None


def release_pages(arrays: Iterable[Array]) -> None:
    """Note that these arrays, or slices of arrays, need no memory until they are read again."""
    for array in arrays:
        if (mapping := _mapping_of(array)) is not None:
            mapping.have_read(array.nbytes)


def _mapping_of(array: Array) -> _Mapping | None:
    if array.flags.writeable:
        return None
    owner: object = array
    while isinstance(owner, np.ndarray | memoryview):
        owner = owner.obj if isinstance(owner, memoryview) else owner.base
    return owner if isinstance(owner, _Mapping) else None


def _layout(tensors: Tensors) -> object:
    """Returns the address, shape, strides and dtype of each tensor."""
    return {key: array.__array_interface__ for key, array in tensors.items()}


def _delete(path: Path) -> None:
    with suppress(OSError):
        path.unlink()
