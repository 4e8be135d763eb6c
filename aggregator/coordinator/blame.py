"""Decides whether a worker or its work is at fault. A run's turns and a sweep's runs share these
rules.

Work that fails goes to the other workers. Only if one of them succeeds is the first one blamed. It
then backs off for a while, and its next success clears it.

Work that kills its worker's process gets only a few tries. A lost connection, machine or pod
is no such crash. A worker whose GPU has stopped counts as killed, and starts afresh.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field

#: The first backoffs are short, because a worker that lacks the memory or the data for one client
#: may be the only one that can train another.
_BACKOFFS_S = (2.0, 4.0, 30.0, 120.0, 600.0)
MAX_CRASHES = 3
#: Machines of one type differ a little in their memory.
_LARGER = 1.1


def backoff_s(blames: int) -> float:
    """Returns the backoff of a worker that was blamed so many times since its last success."""
    return _BACKOFFS_S[min(blames, len(_BACKOFFS_S)) - 1]


@dataclass(slots=True)
class Crashes:
    """The workers that have died on one piece of work."""

    #: Their number since the work has last succeeded.
    count: int = 0
    #: The memory of each, in bytes. 0: unknown.
    memory: dict[str, int] = field(default_factory=dict)
    #: The workers that were present at the first death. A later one may be a broken machine that
    #: has started again under a new name.
    peers: frozenset[str] = frozenset()

    def add(self, worker: str, memory: int) -> None:
        """Note that this worker's process has died."""
        self.count += 1
        self.memory[worker] = memory

    def candidates(self, workers: Mapping[str, int]) -> list[str]:
        """Returns the workers that deserve a try: at first the peers or else all others, and then
        those with more memory. workers: the present ones, each with its memory.
        """
        larger = _LARGER * max(self.memory.values(), default=0)
        others = workers.keys() - self.memory.keys()
        dead = set(self.memory)
        if others & self.peers:
            others, dead = others & self.peers, dead & self.peers
        is_early = len(dead) < MAX_CRASHES
        return [n for n, memory in workers.items() if memory > larger or (is_early and n in others)]

    def is_deadly(self, workers: Mapping[str, int]) -> bool:
        """Returns whether the work has failed. If not, it goes to a candidate, or else to any."""
        return self.count >= MAX_CRASHES and not self.candidates(workers)
