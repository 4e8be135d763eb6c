"""Issues turns in concurrent mode, in which a turn outlives the version of its issue."""

from collections.abc import Callable, Container

from fluffle.aggregator.coordinator.turns import Turns
from fluffle.schemas import Assignment, ClientUpdate
from fluffle.schemas.consistency.selection_and_trigger import UNIFORM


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
        taken: list[Container[str]] = [self.roster]
        if self._once_per_buffer or self.resting:
            taken.append(self._in_buffer)
        if waiting := len(self.between_rounds):
            taken.append(self.between_rounds)
        places = self._concurrency - waiting
        while len(self.open) < min(places, able - max(waiting, self._count("paused"))):
            chosen = self._choose_in_turn(version, now, taken)
            if not chosen:
                self._lacks_client = True
                break
            if must_wait(chosen[0]):
                self.roster.move(chosen[0], "pause")
            else:
                issued.append(self._open(chosen[0], version, now))
        return issued

    def _choose_in_turn(self, version: int, now: float, taken: list[Container[str]]) -> list[str]:
        """In rounds that sample clients, all that are there get a turn before any gets another. So
        a slow client trains as often as a fast one.
        """
        experiment = self._experiment
        is_sampled = experiment.has_rounds and self._concurrency < experiment.task.clients
        if not (is_sampled and experiment.participation.selection == UNIFORM):
            return self._choose(version, now, *taken)
        if not (chosen := self._choose(version, now, *taken, self._had_turn)) and self._had_turn:
            self._had_turn.clear()
            self._selector.choose_anew()
            chosen = self._choose(version, now, *taken)
        self._had_turn.update(chosen)
        return chosen
