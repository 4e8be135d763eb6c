"""Virtual time: a clock, scheduled events, and the log of events.

Each scheduled event names the *subject* from which it is scheduled again after a checkpoint.
"""

import heapq
import json
from collections.abc import Callable
from json.encoder import encode_basestring_ascii
from math import inf, isfinite
from pathlib import Path
from typing import Any

from fluffle.base.checkpoint_fields import saved_fields

#: The log of events, in the run folder.
EVENTS = "events.jsonl"
#: The largest number of events that wait to be written.
_MAX_UNWRITTEN = 1000


def _text(value: Any) -> str:
    """Returns a value as JSON. For common types, the function does not use the JSON encoder, which
    is several times slower.
    """
    if type(value) is str:
        return encode_basestring_ascii(value)
    plain = type(value) is int or (type(value) is float and isfinite(value))
    return repr(value) if plain else json.dumps(value)


class Clock:
    """The virtual clock of a run, which counts seconds since the start."""

    SAVED = saved_fields("now")

    def __init__(self) -> None:
        self.now = 0.0

    def __call__(self) -> float:
        return self.now

    def jump(self, to: float) -> None:
        """Move the clock forward to this time. If the clock is already past this time, it does not
        change.
        """
        self.now = max(self.now, to)


class Events:
    """Runs scheduled actions in order of time. Actions with the same time run in the order of their
    ranks, and then in the order in which they were scheduled.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._due: list[tuple[float, float, int, Callable[[], None], object]] = []
        self._number = 0
        self._cancelled: set[int] = set()

    @property
    def now(self) -> float:
        """The clock's time."""
        return self._clock.now

    @property
    def next_at(self) -> float:
        """The time of the next action. Infinity if no action is scheduled."""
        while self._due and self._due[0][2] in self._cancelled:
            self._cancelled.discard(heapq.heappop(self._due)[2])
        return self._due[0][0] if self._due else inf

    def is_next(self, time: float) -> bool:
        """Returns whether the clock has reached ``time``, and no other action is due."""
        return time <= self._clock.now < self.next_at

    def at(self, time: float, act: Callable[[], None], subject: object, rank: float = inf) -> int:
        """Schedule an action. Returns a number for ``cancel``.

        subject: what a checkpoint stores, so that the action can be scheduled again.
        """
        self._number += 1
        heapq.heappush(self._due, (time, rank, self._number, act, subject))
        return self._number

    def subjects(self) -> list[object]:
        """Returns the subjects of all actions that wait, in the order in which they were
        scheduled.
        """
        waiting = {number: subject for _, _, number, _, subject in self._due}
        return [waiting[number] for number in sorted(waiting.keys() - self._cancelled)]

    def cancel(self, number: int) -> None:
        """Cancel a scheduled action that has not run yet."""
        self._cancelled.add(number)

    def advance(self) -> None:
        """Set the clock to the time of the next action, and run this action."""
        at, _, _, act, _ = heapq.heappop(self._due)
        self._clock.jump(at)
        act()


class EventLog:
    """Writes ``events.jsonl``: a line for each event, with its time. Keeps new lines in memory,
    and writes them to the file while the run waits for a training.
    """

    def __init__(self, path: Path, clock: Clock) -> None:
        self._clock = clock
        self._file = path.open("a", encoding="utf-8")
        self._events: list[tuple[float, str, dict[str, Any]]] = []

    def note(self, event: str, /, **fields: Any) -> None:
        """Log an event at the present time. ``fields`` cannot replace the time or the event."""
        self._events.append((self._clock.now, event, fields))
        if len(self._events) >= _MAX_UNWRITTEN:
            self.write()

    def write(self) -> None:
        """Write the events since the last call."""
        lines = []
        for at, event, fields in self._events:
            lines.append(f'{{"at":{_text(round(at, 6))},"event":"{event}"')
            for name, value in fields.items():
                if name != "at" and name != "event":
                    lines.append(f',"{name}":{_text(value)}')
            lines.append("}\n")
        self._events.clear()
        self._file.write("".join(lines))

    def flush(self) -> None:
        """Hand all events to the operating system."""
        self.write()
        self._file.flush()

    def close(self) -> None:
        """Write the last events, and close the file."""
        with self._file:
            self.write()
