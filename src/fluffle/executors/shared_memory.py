"""Memory in which one process puts parcels, and from which other processes read them.

The memory is a file without a name, which child processes inherit. So the system frees it with the
last process, however that process ends. On Linux the file is in memory, but not in ``/dev/shm``,
which has only 64 MB in a container.
"""

import ctypes
import mmap
import os
import tempfile
from collections import defaultdict, deque
from typing import Any, NamedTuple

from fluffle.executors.pickling import Parcel, unpack

#: Linux's function for a file in memory. Some builds of Python lack ``os.memfd_create``, although
#: the system has it. None on macOS.
_memfd_create = getattr(ctypes.CDLL(None), "memfd_create", None)
#: Its flag that keeps the file from other programs that this process starts.
_MFD_CLOEXEC = 1


class MemoryRegion(NamedTuple):
    """Where a parcel is, in bytes."""

    start: int
    size: int

    @property
    def capacity(self) -> int:
        """The space that the parcel reserves. Pages that nobody writes need no memory."""
        return max(mmap.ALLOCATIONGRANULARITY, 1 << (self.size - 1).bit_length())


class SharedMemory:
    """One process's access to the memory. Only one thread at a time may write."""

    def __init__(self, descriptor: int | None = None) -> None:
        """descriptor: the inherited file. Default: a new file."""
        self.descriptor = _nameless_file() if descriptor is None else descriptor
        self._end = 0
        #: The starts of the free places, by their capacity.
        self._free: defaultdict[int, deque[int]] = defaultdict(deque)
        self._whole = memoryview(b"")

    def put(self, parcel: Parcel) -> MemoryRegion:
        """Store a parcel until ``free`` is called. Raises: OSError."""
        place = MemoryRegion(self._end, sum(map(len, parcel)))
        if free := self._free[place.capacity]:
            place = MemoryRegion(free.pop(), place.size)
        else:
            self._end += place.capacity
        position = place.start
        for part in parcel:
            rest = memoryview(part)
            while rest:  # one call writes at most 2 GB
                written = os.pwrite(self.descriptor, rest[: 2**30], position)
                position += written
                rest = rest[written:]
        return place

    def free(self, place: MemoryRegion) -> None:
        """Let a later parcel use this place. Any thread may call this method at any time."""
        self._free[place.capacity].append(place.start)

    def copy_of(self, place: MemoryRegion) -> Any:
        """Returns the value at this place. It stays valid when the place is used again."""
        end = place.start + place.size
        if len(self._whole) < end:
            self._whole = memoryview(mmap.mmap(self.descriptor, 0, access=mmap.ACCESS_READ))
        return unpack(self._whole[place.start : end])

    def view_of(self, place: MemoryRegion) -> Any:
        """Returns the value at this place. Its arrays need no memory until they are changed, and
        are valid until the place is used again.
        """
        pages = mmap.mmap(self.descriptor, place.size, access=mmap.ACCESS_COPY, offset=place.start)
        return unpack(memoryview(pages), copy=False)

    def close(self) -> None:
        """End this process's access."""
        self._whole = memoryview(b"")
        os.close(self.descriptor)


def _nameless_file() -> int:
    if _memfd_create and (descriptor := int(_memfd_create(b"fluffle", _MFD_CLOEXEC))) >= 0:
        return descriptor
    with tempfile.TemporaryFile() as file:
        return os.dup(file.fileno())
