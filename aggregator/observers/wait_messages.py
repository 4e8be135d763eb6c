"""Says for whom a version waits, why and until when, and without which sites a run goes on."""

import logging
from collections.abc import Collection
from itertools import islice
from math import inf

from fluffle.aggregator.coordinator.coordinator import Coordinator
from fluffle.aggregator.coordinator.effects import Effect, Finish, MakeVersion, Publish
from fluffle.aggregator.coordinator.failed_trainings import required_updates
from fluffle.aggregator.coordinator.refusal_messages import CAUSES
from fluffle.aggregator.coordinator.version_decision import Wait
from fluffle.aggregator.observers.base import Observer
from fluffle.aggregator.observers.presence import Presence
from fluffle.aggregator.run_context import RunContext
from fluffle.base.durations import human_seconds
from fluffle.schemas.wire.field_types import is_site
from fluffle.schemas.wire.run_status import HELD, RESTS

_log = logging.getLogger(__name__)

#: Shorter waits, in seconds, need no explanation in the status, and in the log.
_SHOWN_S = 15.0
_LOGGED_S = 60.0
#: A sentence names at most so many clients.
_NAMED = 3
_ABSENT = ("new", "silent", "hung", "left", "declined")
_DOING = {
    "new": "has not joined",
    "undecided": "has not joined",
    "asked": "has not begun",
    "failed": "has failed",
    "unable": "cannot take part",
    "finished": "has done its planned trainings",
    "left": "has left",
    "silent": "is silent",
    "quarantined": "its training hangs",
}
_BECAUSE = {
    "behind": " Fast clients wait, because a large part of the examples is far behind.",
    "second": " A client's first update is checked against that of another client.",
}


class WaitLog(Observer):
    """Logs each absence once, and a long wait whenever its length has doubled."""

    def __init__(self, coordinator: Coordinator, presence: Presence, run: RunContext) -> None:
        self._coordinator = coordinator
        self._presence = presence
        self._clock = run.now
        self._since = run.now()
        # Nobody sits through a virtual wait.
        self._first_logged_s = inf if run.clock == "virtual" else _LOGGED_S
        self._say_after_s = self._first_logged_s
        #: The absent sites when the newest version was made, and whether it had too few updates.
        self._absent: list[str] = []
        self._was_short = False
        self._quarantined: list[str] = []

    def sentences(self) -> str:
        """Returns what the status says; "" if no site is absent, and after a short wait."""
        if self._first_logged_s == inf or self._coordinator.phase != "running":
            return ""
        text = self._describe_wait() if self._clock() - self._since >= _SHOWN_S else ""
        if not text and (absent := [s for s in self._absent if self._state(s) in _ABSENT]):
            text = f"The run goes on without {self._listed(absent)}."
        hangs = self._hangs(self._coordinator.roster.among("quarantined"))
        health = self._presence.health.sentences(self._coordinator)
        return " ".join(filter(None, (health, text, hangs)))

    def tick(self) -> None:
        """Log a long wait, and pooled clients that hang."""
        quarantined = [*self._coordinator.roster.among("quarantined")]
        if new := [client for client in quarantined if client not in self._quarantined]:
            _log.warning(self._hangs(new))
        self._quarantined = quarantined
        self._absent = [site for site in self._absent if self._state(site) in _ABSENT]
        if self._coordinator.rests:
            self._since = self._clock()
        waited_s = self._clock() - self._since
        if waited_s >= self._say_after_s:
            self._say_after_s = 2 * waited_s
            if waiting := self._describe_wait():
                _log.info(waiting)

    def after(self, effect: Effect) -> None:
        """Log the sites that a new version or the last version lacks, and a rest."""
        if isinstance(effect, MakeVersion):
            self._since = self._clock()
            self._say_after_s = self._first_logged_s
            if effect.version and self._coordinator.experiment.residents:
                self._note_absent(effect)
        elif isinstance(effect, Publish) and self._coordinator.rests:
            why = HELD if self._coordinator.rest.is_held else RESTS
            _log.info(f"version {effect.model.version} is the newest. {why}")
        elif isinstance(effect, Finish) and self._absent and self._was_short:
            _log.warning(
                f"the last version was made without {self._listed(self._absent)}, so it may fit "
                "the data there badly"
            )

    def _note_absent(self, made: MakeVersion) -> None:
        coordinator = self._coordinator
        before = self._absent
        had_no_quorum = made.closed_by in ("deadline", "absences")
        self._was_short = had_no_quorum or made.closed_by == "round"
        # Sites start one after the other, so one that is new is news only if a version lacks it.
        states = _ABSENT if had_no_quorum else {*_ABSENT} - {"new"}
        counted = {update.client for update in coordinator.buffer.closed}
        missing = [site for site in coordinator.experiment.residents if site not in counted]
        self._absent = [site for site in missing if self._state(site) in states]
        if new := [site for site in self._absent if site not in before]:
            line = f"version {made.version} goes on without {self._listed(new)}"
            has_counted = any(site in coordinator.admission.residents for site in new)
            if coordinator.buffer.remembers and has_counted:
                line += ". An earlier update stands in for some rounds, and is then forgotten"
            _log.warning(line)

    def _hangs(self, clients: Collection[str]) -> str:
        if not clients:
            return ""
        return (
            f"No turn goes to {self._listed(clients)}. Such a training occupies a slot until its "
            "worker is started again. The worker's log says where the training stands."
        )

    def _describe_wait(self) -> str:
        coordinator = self._coordinator
        wait = coordinator.wait
        if wait is None or not wait.clients:
            return ""
        waited = human_seconds(self._clock() - self._since)
        text = f"Version {coordinator.version + 1} has waited {waited}"
        text += f" for {self._listed(wait.clients)}.{_BECAUSE.get(wait.reason, '')}"
        return f"{text} {self._end_of(wait)}"

    def _end_of(self, wait: Wait) -> str:
        """Returns when the wait ends, and how an organiser can end it sooner."""
        coordinator = self._coordinator
        experiment = coordinator.experiment
        if wait.reason == "ending":
            return "The other clients are too few, so the run is about to end."
        if wait.reason == "workers":
            return "It waits until a worker trains them."
        updates = coordinator.buffer.size
        is_anybody_at_work = bool(coordinator.roster.at_work(self._clock()))
        if coordinator.roster.among("finished") and wait.limit == inf and coordinator.version:
            return (
                "Other clients have done their planned trainings. To finish now, start the run "
                f"again with experiment.versions = {coordinator.version}."
            )
        if not (updates or is_anybody_at_work) and wait.reason != "undecided":
            return "It has no update, and waits until clients answer."
        if wait.limit == inf or 0 < updates < experiment.min_updates:
            return f"It waits until it has {required_updates(experiment)}, and has {updates}."
        left = human_seconds(max(0.0, wait.limit - self._clock()))
        if not experiment.awaits_trainings:
            ends = f"The wait ends in {left} at the latest."
        elif wait.reason == "undecided":
            ends = f"The wait ends in {left}."
        else:
            ends = f"Without progress, the wait ends in {left}."
        if experiment.residents and wait.limit - self._clock() > _SHOWN_S:
            return f"{ends} To shorten it, start the aggregator again with aggregation.deadline_s."
        return ends

    def _state(self, name: str) -> str:
        return self._coordinator.liveness.state_at(name, self._clock())

    def _describe_activity(self, name: str) -> str:
        state = self._state(name)
        if state == "declined" and (refusal := self._coordinator.roster[name].refusal):
            return CAUSES[refusal]
        if state in _DOING:
            return _DOING[state]
        pauses = self._coordinator.liveness.hangs
        if pauses.keeps_restarting(name):
            return "restarts again and again"
        doing = self._presence.transfer_of(name) or "training"
        pause_s = pauses.pause_s(name, self._clock())
        if state == "hung" or pause_s >= _SHOWN_S:
            return f"{doing}, no progress for {human_seconds(pause_s)}"
        return doing

    def _listed(self, clients: Collection[str]) -> str:
        named = [
            f"{name if is_site(name) else f'client {name}'} ({self._describe_activity(name)})"
            for name in islice(clients, _NAMED)
        ]
        more = f" and {len(clients) - _NAMED} more" if len(clients) > _NAMED else ""
        return ", ".join(named) + more
