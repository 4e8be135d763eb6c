"""What a model tells pooled workers about their turns, so that no message needs to reach only one
of them. A worker may miss a model, so each model repeats the news.

The news name the retried turns that are finished, and the workers that back off or sit out.
"""

import hashlib
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import Self

from fluffle.schemas.wire.headers import ELAPSED_MS, FINISHED_TURNS, PREFETCH, RESTING

#: A header has room for so many entries.
MAX_ENTRIES = 30
_BACKOFF = re.compile(r"([0-9a-f]{10}):(\d{1,5})\b")


@dataclass(frozen=True)
class WorkerNews:
    """The news in one model."""

    #: The numbers of the last turns that were issued more than once, and now have an update.
    finished_turns: Sequence[int] = ()
    #: For how many more seconds these workers take no turns, by their ``worker_key``.
    backoffs: Mapping[str, int] = field(default_factory=dict)
    #: Whether turns wait for slots, so that a slot should fetch a model while it still trains.
    prefetch: bool = False
    #: The time on the run's clock, if it decides which simulated devices are available.
    elapsed_s: float = 0.0

    def headers(self) -> dict[str, int | str]:
        """Returns no header if there is no news."""
        backoffs = islice(self.backoffs.items(), MAX_ENTRIES)
        values: dict[str, int | str] = {
            FINISHED_TURNS: " ".join(map(str, self.finished_turns[-MAX_ENTRIES:])),
            RESTING: " ".join(f"{key}:{seconds}" for key, seconds in backoffs),
            PREFETCH: int(self.prefetch),
            ELAPSED_MS: int(1000 * self.elapsed_s),
        }
        return {name: value for name, value in values.items() if value}

    @classmethod
    def of(cls, headers: Mapping[str, int | str]) -> Self:
        """Returns the news in a model's headers. What cannot be read is left out."""
        turns = re.findall(r"\b[0-9]{1,16}\b", str(headers.get(FINISHED_TURNS, "")))
        backoffs = _BACKOFF.findall(str(headers.get(RESTING, "")))
        seconds = {key: int(text) for key, text in backoffs}
        elapsed_ms = headers.get(ELAPSED_MS)
        elapsed_s = max(0, elapsed_ms) / 1000 if isinstance(elapsed_ms, int) else 0.0
        return cls([*map(int, turns)], seconds, PREFETCH in headers, elapsed_s)


def worker_key(name: str) -> str:
    """Returns what stands for a worker in a header. Its name may be long, and sites get it, too."""
    return hashlib.sha256(name.encode()).hexdigest()[:10]
