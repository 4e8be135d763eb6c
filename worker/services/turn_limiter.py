"""All runs of one worker share a turn limiter, which limits how many turns train at the same time.

The waiting run with the fewest active turns goes first. Among runs with equally few active turns,
the run whose last turn began earliest goes first. So runs that always have waiting turns get the
same number of turns. An idle run costs the other runs nothing. The turn limiter divides turns
fairly, but not the training time.
"""

import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager

#: At this interval, in seconds, a waiting turn checks whether the worker stops.
_LOOK_UP_S = 0.5


class TurnLimiter:
    """Limits the number of turns that a worker trains at the same time, and divides the places
    fairly among runs.
    """

    def __init__(self, places: int) -> None:
        self._free = places
        self._inside: Counter[object] = Counter()
        #: For each run, the number of the last turn that the run began. The turns of all runs have
        #: one common numbering.
        self._began: Counter[object] = Counter()
        self._count = 0
        #: Pairs of a run and its waiting turn, in the order of arrival.
        self._waiting: list[tuple[object, object]] = []
        self._changed = threading.Condition()

    def enter(self, whose: object, stop: threading.Event | None = None) -> bool:
        """Wait until a run may begin a turn. ``whose``: the run. Returns False if the worker stops
        before that.
        """
        mine = (whose, object())
        with self._changed:
            self._waiting.append(mine)
            try:
                while stop is None or not stop.is_set():
                    if self._free and self._next() is mine:
                        break
                    self._changed.wait(_LOOK_UP_S)
                else:
                    return False
                self._free -= 1
                self._inside[whose] += 1
                self._count += 1
                self._began[whose] = self._count
                return True
            finally:
                self._waiting.remove(mine)
                self._changed.notify_all()

    def leave(self, whose: object) -> None:
        """Give back the place of a turn, so that another turn may begin."""
        with self._changed:
            self._free += 1
            self._inside[whose] -= 1
            self._changed.notify_all()

    @contextmanager
    def aside(self, whose: object) -> Iterator[None]:
        """Use this context around code in which a turn only waits. Meanwhile, another turn may take
        its place. When the ``with`` block ends, the turn waits until there is room for it.
        """
        self.leave(whose)
        try:
            yield
        finally:
            self.enter(whose)

    def _next(self) -> tuple[object, object]:
        return min(self._waiting, key=lambda one: (self._inside[one[0]], self._began[one[0]]))
