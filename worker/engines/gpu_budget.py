"""Decides which of the processes on a GPU may keep their examples in its memory.

The first process that keeps examples for training needs no permission, so a single worker has the
whole GPU. Any other process keeps examples only if those of all processes then take at most a
quarter of the GPU. The rest is left for contexts and trainings, also for those of later processes.

The engines take memory in powers of two, so 300 MB can count as 768 MB. A process keeps its share
until it ends. PyTorch keeps no examples on the GPU.

With ten workers on a GPU of 16 GB, each process usually has 1 GB left for its CUDA context, its
model and its trainings. Fluffle does not limit these.
"""

import threading
from collections.abc import Iterable, Sequence
from weakref import WeakKeyDictionary

from fluffle.base.sizes import MIB
from fluffle.worker.engines.gpu_discovery import total_bytes
from fluffle.worker.engines.gpu_records import GpuRecords

#: On a GPU of 16 GB, the rest is 1 GB each for ten workers, an evaluator and a trial of XLA.
_SHARE = 0.25
#: The allocator's first region.
_FIRST_REGION_BYTES = 2 * MIB
#: A guess at what a small training allocates after the examples.
_TRAINING_BYTES = 256 * MIB
_WAIT_S = 60.0


class Reservation:
    """The permission to keep examples on the GPU. Keep this object as long as the examples."""


class _Budget:
    """This process's part of the budget."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._records: GpuRecords | None = None
        #: The sizes of the living reservations, in the order in which they were allocated.
        self._kept: WeakKeyDictionary[Reservation, Sequence[int]] = WeakKeyDictionary()
        #: It never falls, because an engine does not give memory back before its process ends.
        self._bytes = 0
        self._trains = False

    def reserve(self, sizes: Sequence[int], trains: bool, total: int) -> Reservation | None:
        with self._lock:
            self._records = self._records or GpuRecords("examples", _WAIT_S)
            kept = [size for earlier in self._kept.values() for size in earlier]
            needed = max(self._bytes, extra_gpu_bytes([*kept, *sizes]))
            trains = trains or self._trains
            with self._records.locked() as others:
                is_first = trains and not any(other["trains"] for other in others)
                fits = needed + sum(other["bytes"] for other in others) <= _SHARE * total
                if not (is_first or fits or needed == self._bytes):
                    return None
                self._records.write({"bytes": needed, "trains": trains})
            self._bytes, self._trains = needed, trains
            reservation = Reservation()
            self._kept[reservation] = sizes
            return reservation


_budget = _Budget()


def reserve(sizes: Sequence[int], trains: bool) -> Reservation | None:
    """Returns the permission to keep examples on the GPU that the engine already uses, or None.

    sizes: the bytes of each array. trains: False if the examples are only evaluated.
    """
    total = total_bytes()
    if total is None:  # the GPU is not NVIDIA's
        return Reservation()
    return _budget.reserve(sizes, trains, total)


def extra_gpu_bytes(sizes: Iterable[int]) -> int:
    """Returns how much more of a GPU's memory a process takes if it keeps arrays of these sizes.

    TensorFlow and JAX take memory in regions whose sizes are powers of two and never fall. So if
    the examples nearly fill a region, even a small training takes another one of this size.
    """
    taken = 0
    region = _FIRST_REGION_BYTES
    unused: list[int] = []
    for size in (*sizes, _TRAINING_BYTES):
        room = min((rest for rest in unused if rest >= size), default=None)
        if room is None:
            room = max(region, 1 << (size - 1).bit_length())
            region = room if room > region else 2 * region
            taken += room
        else:
            unused.remove(room)
        unused.append(room - size)
    return taken - _TRAINING_BYTES
