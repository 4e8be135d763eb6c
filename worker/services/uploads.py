"""Sends a slot's update while the slot already trains its next turn."""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from fluffle.worker.services.threads import Threads

#: To overlap less than this, in seconds, is not worth a thread and a new subscription.
_WORTH_S = 0.05
_LOOK_UP_S = 0.5


class Uploads:
    """The uploads of one slot, one at a time. So the slot holds at most two updates."""

    def __init__(self, threads: Threads) -> None:
        #: How long the last upload took, in seconds.
        self.last_s = 0.0
        self._threads = threads
        self._ended: threading.Event | None = None
        self._error: BaseException | None = None

    @contextmanager
    def timed(self) -> Iterator[None]:
        """Use this context around each upload of an update."""
        began = self._threads.now()
        yield
        self.last_s = self._threads.now() - began

    def pays_to_overlap(self, work_s: float) -> bool:
        """work_s: how long the slot has worked on its last turn."""
        return min(self.last_s, work_s) >= _WORTH_S

    def overlap(self, upload: Callable[[], None], work_s: float) -> None:
        """Begin an upload, and return when the next turn should begin. If uploads take longer than
        turns, an earlier beginning would only make the next update wait, and grow stale.
        """
        ended = self._ended = self._threads.event()
        head_start_s = self.last_s - work_s

        def run() -> None:
            try:
                upload()
            except Exception as error:
                self._error = error
            finally:
                ended.set()

        self._threads.start("upload", run)
        if head_start_s > 0:
            ended.wait(head_start_s)

    def wait(self) -> None:
        """Wait until no upload is in progress. Raises: as ``check``."""
        while self._ended is not None and not self._ended.wait(_LOOK_UP_S):
            pass
        self.check()

    def check(self) -> None:
        """Raises: the error that has ended an upload."""
        error, self._error = self._error, None
        if error is not None:
            raise error
