"""Lets a slow download end, although the stream keeps only the newest models.

A worker's *positions* tell the leader how far its download is. Before newer models push the rest
out of the stream, the leader copies this rest to the stream's end. All later notices say where the
copy is. A worker looks there when it finds its parts gone.
"""

import re
import threading
import time
from collections.abc import Mapping
from dataclasses import dataclass, field

from fluffle.broker.parts import NAME, PLACE, Parts, ReceivedParts
from fluffle.broker.rabbitmq.transfers.parts_stream import PartsStream
from fluffle.broker.transport import Envelope

#: The type of a position. It travels with the events.
POSITION = "position"
#: A position holds for this time, in seconds. After a longer outage, a newer model is worth more.
_HOLDS_S = 1800.0
#: Limits for the positions of a model, and for the models that a notice names.
_MAX_POSITIONS = 1000
_MAX_MOVED = 32
_MOVED = "parts_moved"


def position(reader: str, received: ReceivedParts) -> Envelope:
    """Returns the message that says how far this reader's download is."""
    return Envelope(b"", POSITION, reader, {NAME: received.parts.name, PLACE: received.prefix})


def moved_to(name: str, headers: Mapping[str, int | str]) -> int | None:
    """Returns the new ``Parts.offset`` of these parts, if a notice's headers have one."""
    found = re.search(rf"{re.escape(name)}:([0-9]{{1,18}})", str(headers.get(_MOVED, "")))
    return int(found[1]) if found else None


@dataclass
class _Stored:
    parts: Parts
    #: ``PartsStream.written`` after the model's last part.
    end: int
    is_moved: bool = False
    #: For each reader: how many bytes it has, and when it said so.
    positions: dict[str, tuple[int, float]] = field(default_factory=dict)

    def rest(self) -> int:
        """Returns how many bytes the slowest reader still needs."""
        since = time.monotonic() - _HOLDS_S
        size = self.parts.size
        return max((size - has for has, at in self.positions.values() if at > since), default=0)


class SlowDownloads:
    """The leader's side. Any thread may call ``hear``; the others need one thread at a time."""

    def __init__(self, stream: PartsStream) -> None:
        self._stream = stream
        self._lock = threading.Lock()
        #: The models in the stream by the names of their parts, the oldest first.
        self._models: dict[str, _Stored] = {}
        #: Those of them that have positions.
        self._wanted: dict[str, _Stored] = {}

    def add(self, parts: Parts) -> None:
        """Remember the model that was just written, and forget those that it has pushed out."""
        with self._lock:
            self._models[parts.name] = _Stored(parts, self._stream.written)
            while self._headroom(oldest := next(iter(self._models.values()))) < 0:
                del self._models[oldest.parts.name]

    def hear(self, mark: Envelope) -> None:
        """Take a position."""
        name = str(mark.headers.get(NAME))
        has = mark.headers.get(PLACE)
        with self._lock:
            model = self._wanted.get(name) or self._models.get(name)
            if model is None or not isinstance(has, int) or not 0 <= has <= model.parts.size:
                return
            if mark.message_id in model.positions or len(model.positions) < _MAX_POSITIONS:
                model.positions[mark.message_id] = has, time.monotonic()
                self._wanted[name] = model

    def rescue(self, size: int) -> None:
        """Copy what readers still need, if the next model, of this size, could push it out."""
        rests = self._models_to_retain()
        # Copies take room, too. They are made one model early, so that a notice has named them
        # before the first parts are gone.
        needed = 2 * size + sum(rest for _, rest in rests)
        for model, rest in sorted(rests, key=lambda one: one[0].end):
            if self._headroom(model) < needed and (copy := self._stream.copy(model.parts, rest)):
                with self._lock:
                    self._models.pop(copy.name, None)
                    model.parts = copy
                    model.end = self._stream.written
                    model.is_moved = True

    def headers(self) -> dict[str, int | str]:
        """Returns the header of a notice that ``moved_to`` reads."""
        with self._lock:
            moved = [model.parts for model in self._wanted.values() if model.is_moved]
        places = " ".join(f"{parts.name}:{parts.offset}" for parts in moved[:_MAX_MOVED])
        return {_MOVED: places} if places else {}

    def _models_to_retain(self) -> list[tuple[_Stored, int]]:
        """Returns the models to keep, with the bytes that are needed of each. They get half of the
        stream at most. The oldest downloads come first, so that each download gets its turn.
        """
        left = self._stream.keeps // 2
        rests = []
        with self._lock:
            for name, model in [*self._wanted.items()]:
                rest = model.rest()
                if not rest or self._headroom(model) < 0:
                    del self._wanted[name]
                elif rest <= left:
                    left -= rest
                    rests.append((model, rest))
        return rests

    def _headroom(self, model: _Stored) -> int:
        """Returns how many more bytes the stream takes before it may delete the model's end."""
        return self._stream.keeps - (self._stream.written - model.end)
