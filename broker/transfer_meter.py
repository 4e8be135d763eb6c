"""Measures the progress and the speed of a transfer."""

import time
from collections import deque

from fluffle.schemas.wire.transfer_progress import TransferProgress

#: The speed is that of this many last parts, so that it recovers after an outage.
_RECENT = 16
#: Without a part for this time, in seconds, a transfer has stalled.
_STALLED_S = 60.0


class TransferMeter:
    """One thread adds the bytes, and any thread may read the progress."""

    def __init__(self, activity: str, size: int, earlier: TransferMeter | None = None) -> None:
        """earlier: the meter of an attempt that did not end."""
        self._activity = activity
        self._size = size
        #: As ``TransferProgress.furthest``.
        self.furthest: int = earlier.furthest if earlier and earlier._size == size else 0
        #: Times, each with the bytes that had passed until then.
        self._marks = deque([(time.monotonic(), 0)], maxlen=_RECENT)

    def add(self, size: int) -> None:
        """Count a part that has arrived."""
        self._marks.append((time.monotonic(), self._marks[-1][1] + size))
        self.furthest = max(self.furthest, self._marks[-1][1])

    @property
    def is_stalled(self) -> bool:
        """Whether no part has arrived for long, for example because the stream was deleted."""
        return time.monotonic() - self._marks[-1][0] > _STALLED_S

    def progress(self) -> TransferProgress:
        """Returns the present state."""
        since, before = self._marks[0]
        done = self._marks[-1][1]
        speed = (done - before) / max(time.monotonic() - since, 1e-3)
        return TransferProgress(self._activity, min(100, 100 * done // self._size), int(speed))
