"""Decides which events a worker sends during its work. These events say that a training takes long,
and that the worker is alive.

These events are for people who watch a run, and let a round wait for a slow client. They may be
lost. Workers do not report short trainings, so that thousands of workers cost the aggregator
little.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

#: The time in seconds after which a worker reports a training.
LONG_S = 2.0
#: The time in seconds after which a worker reports a long training again. At the same
#: interval, a worker without long trainings reports that it is alive.
AGAIN_S = 60.0
#: The same during a transfer, whose progress people watch.
OFTEN_S = 5.0


class AtWork:
    """Knows which clients a worker is training now, and when the worker should report these
    trainings to the aggregator. Thread-safe.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        """clock: returns the time in seconds since an arbitrary moment."""
        self._clock = clock
        self._lock = threading.Lock()
        #: For each turn: its client, and the time of its next report.
        self._due: dict[object, tuple[str, float]] = {}
        self._without_model: list[str] = []
        self._quiet_since = clock()

    @contextmanager
    def on(self, client: str) -> Iterator[None]:
        """Inside this context, the client counts as being in training."""
        turn = object()
        with self._lock:
            self._due[turn] = client, self._clock() + LONG_S
        try:
            yield
        finally:
            with self._lock:
                del self._due[turn]

    @contextmanager
    def fetching(self, client: str) -> Iterator[None]:
        """Inside this context, the client is reported only during a transfer, so that the
        aggregator publishes a lost model again.
        """
        with self._lock:
            self._without_model.append(client)
        try:
            yield
        finally:
            with self._lock:
                self._without_model.remove(client)

    def news(self, transfers: bool = False) -> list[str | None]:
        """Returns the clients whose training takes long and should be reported to the aggregator
        now. If an entry is None, the worker should only report that it is alive.

        transfers: whether the worker is downloading or uploading.
        """
        now = self._clock()
        found = list[str | None]()
        with self._lock:
            for turn, (client, due) in self._due.items():
                if now >= due and (transfers or client not in self._without_model):
                    self._due[turn] = client, now + AGAIN_S
                    found.append(client)
        if not found and now - self._quiet_since >= (OFTEN_S if transfers else AGAIN_S):
            found.append(None)
        if found:
            self._quiet_since = now
        return found
