"""Issues turns in concurrent mode, in which a turn outlives the version of its issue."""

from __future__ import annotations

from collections.abc import Callable

from fluffle.aggregator.coordinator.turns import Turns
from fluffle.schemas import Assignment, ClientUpdate


class ConcurrentTurns(Turns):
    """Keeps ``participation.concurrency`` turns open. Each client has at most one open turn."""

    _EXACT_VERSION = False

    @property
    def resume_from(self) -> int:
        """A restart issues new turns."""
        return self.next

    def in_time(self, update: ClientUpdate, version: int) -> bool:
        """An update can count in any later version."""
        return True

    def _issue(
        self, version: int, now: float, must_wait: Callable[[str], bool]
    ) -> list[Assignment]:
        issued: list[Assignment] = []
        able = self._able()
        skips_buffered = self._once_per_buffer or self.resting
        taken = (self.roster, self._in_buffer) if skips_buffered else (self.roster,)
        while len(self.open) < min(self._concurrency, able - self._count("paused")):
            chosen = self._choose(version, now, *taken)
            if not chosen:
                self._lacks_client = True
                break
            if must_wait(chosen[0]):
                self.roster.move(chosen[0], "pause")
            else:
                issued.append(self._open(chosen[0], version, now))
        return issued
