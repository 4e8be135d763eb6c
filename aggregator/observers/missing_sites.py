"""Names the sites for which a version waits, and those without which a run goes on."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence

from fluffle.aggregator.coordinator.coordinator import Coordinator
from fluffle.aggregator.coordinator.effects import Effect, Finish, MakeVersion
from fluffle.aggregator.observers.base import Observer
from fluffle.aggregator.observers.presence import Presence
from fluffle.base.durations import seconds_unit

_log = logging.getLogger(__name__)

#: A shorter wait, in seconds, needs no explanation.
_LONG_S = 60.0
#: A line names at most so many sites.
_NAMED = 5


class MissingSites(Observer):
    """Logs each absence once, and a long wait whenever its length has doubled."""

    def __init__(
        self, coordinator: Coordinator, presence: Presence, clock: Callable[[], float]
    ) -> None:
        self._coordinator = coordinator
        self._presence = presence
        self._clock = clock
        self._since = clock()
        self._say_after_s = _LONG_S
        #: The sites that were neither at work nor finished when a deadline made the newest version.
        self._absent: list[str] = []

    def waiting(self) -> str:
        """Returns a sentence about the sites that the next version lacks; "" after a short wait."""
        coordinator = self._coordinator
        waited_s = self._clock() - self._since
        if waited_s < _LONG_S or coordinator.phase != "running":
            return ""
        missing = self._without_update(coordinator.version)
        if not missing:
            return ""
        at_work = coordinator.turns.at_work(self._clock())
        doing = {site: self._presence.transfer_of(site) or "training" for site in at_work}
        named = _listed([f"{site} ({doing.get(site, 'reports no work')})" for site in missing])
        by, unit = seconds_unit(waited_s)
        return (
            f"Version {coordinator.version + 1} has waited {waited_s / by:.0f} {unit} for {named}."
        )

    def tick(self) -> None:
        """Log a long wait."""
        waited_s = self._clock() - self._since
        if waited_s >= self._say_after_s:
            self._say_after_s = 2 * waited_s
            if sentence := self.waiting():
                _log.info(sentence)

    def after(self, effect: Effect) -> None:
        """Log the sites that a new version or the last version lacks."""
        if isinstance(effect, MakeVersion):
            self._since = self._clock()
            self._say_after_s = _LONG_S
            self._note_absent(effect)
        elif isinstance(effect, Finish) and self._absent:
            _log.warning(
                f"the last version was made without {_listed(self._absent)}, so it may fit the "
                "data there badly"
            )

    def _note_absent(self, made: MakeVersion) -> None:
        before = self._absent
        self._absent = []
        if made.closed_by == "deadline" and (missing := self._without_update(made.version - 1)):
            at_work = self._coordinator.turns.at_work(self._clock())
            self._absent = [site for site in missing if site not in at_work]
        if new := [site for site in self._absent if site not in before]:
            _log.warning(f"version {made.version} goes on without {_listed(new)}")

    def _without_update(self, base: int) -> list[str]:
        newest = self._coordinator.admission.residents
        return [site for site in self._coordinator.experiment.residents if newest.get(site) != base]


def _listed(sites: Sequence[str]) -> str:
    more = f" and {len(sites) - _NAMED} more" if len(sites) > _NAMED else ""
    return ", ".join(sites[:_NAMED]) + more
