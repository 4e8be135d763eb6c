"""Decides whether there is room for the last delta of every client, and says why not."""

import math
from dataclasses import dataclass

from fluffle.aggregator.disk_space import Disk
from fluffle.aggregator.strategies.methods.balanced.cache_entries import SAMPLE_BYTES
from fluffle.base.sizes import MB, human_bytes
from fluffle.schemas import Tensors
from fluffle.schemas.rows import row_of

#: The default of ``max_cache_mb``, and how many deltas may exceed it if the disk has room for them.
CACHE_MB = 1000.0
FEW_CLIENTS = 48
LESS_SPACE = "With a low aggregation.max_cache_mb, a new run remembers no updates"


@dataclass(frozen=True, slots=True)
class CacheSpace:
    """The limits of a run's cache, as ``Balanced`` has them."""

    clients: int
    max_cache_bytes: int | None
    disk: Disk | None

    def capacity(self, weights: Tensors) -> int:
        """Returns how many deltas of this model may be remembered."""
        size = _entry_bytes(weights)
        if self.max_cache_bytes is not None:
            return self.max_cache_bytes // size
        room = 0 if self.disk is None or self.disk.is_replicated else self.disk.room(size)
        return max(round(MB * CACHE_MB) // size, min(FEW_CLIENTS, room))

    def disk_for(self, update: Tensors) -> Disk | None:
        """Returns where a large update is kept. None: it stays where it is."""
        if self.disk is None or row_of(update):
            return None
        fits = 2 * self.clients * _entry_bytes(update) <= self.disk.memory_bytes
        return None if fits else self.disk

    def obstacle(self, weights: Tensors) -> str | None:
        """Returns why the deltas of this model do not fit; None if they do."""
        if self.clients <= self.capacity(weights):
            return None
        needed = self.clients * _entry_bytes(weights)
        need = f"the last updates of {self.clients} clients need {human_bytes(needed)}"
        key = "aggregation.max_cache_mb"
        if self.max_cache_bytes is not None:
            return f"{need}, but {key} is {self.max_cache_bytes / MB:g}"
        if self.disk is None or self.clients > FEW_CLIENTS:
            return f"{need}, but {key} is {CACHE_MB:g} for more than {FEW_CLIENTS} clients"
        if self.disk.is_replicated:
            return f"{need}, but {key} is {CACHE_MB:g} with --replicate"
        return (
            f"{self._lack_of_space(weights)} (begin a new run with more space, or with {key} = "
            f"{math.ceil(needed / MB)} to remember them anyway)"
        )

    def warning(self, weights: Tensors) -> str | None:
        """Returns a sentence if the deltas fit now, but the room may run out."""
        if self.disk is None or self.disk.is_simulation:  # which has its own warning
            return None
        if lack := self._lack_of_space(weights):
            return f"The disk may become full: {lack}. {LESS_SPACE}"
        if (capacity := self.capacity(weights)) < FEW_CLIENTS:
            return f"aggregation.max_cache_mb has room for the last updates of {capacity} clients"
        return None

    def _lack_of_space(self, weights: Tensors) -> str | None:
        """Returns the amounts if the disk may be too small for all clients' deltas."""
        size = _entry_bytes(weights)
        if self.disk is None or self.clients <= self.disk.room(size):
            return None
        return (
            f"the run may need {human_bytes(self.disk.needed_bytes(self.clients, size))} with the "
            f"last updates of {self.clients} clients, but only "
            f"{human_bytes(self.disk.free_bytes)} are free in {self.disk.folder}"
        )


def _entry_bytes(weights: Tensors) -> int:
    return SAMPLE_BYTES + sum(array.nbytes for array in weights.values())
