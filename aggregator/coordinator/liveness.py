"""Turns what clients send, and what they fail to send, into events of the ``Roster``.

Sites have no turns. A site is *asked* whenever it owes an answer to the newest version. If it then
sends nothing for the time of a deadline, it is silent, and later versions do not wait for it. Any
report, update or new start brings it back. A site that never reports cannot prolong this time, so
it gets twice the time that its last answer took.
"""

from collections.abc import Container
from math import inf

from fluffle.aggregator.coordinator.hang_detection import HangDetector
from fluffle.aggregator.coordinator.roster import WITH_TURN, Roster, State
from fluffle.schemas import Experiment
from fluffle.schemas.hang_timeout import LONGEST_S
from fluffle.schemas.study.proposals import Refusal
from fluffle.schemas.wire.field_types import is_site
from fluffle.schemas.wire.pause_header import PauseReport
from fluffle.schemas.wire.run_status import SITE_REPORTED_S

#: A worker reports a long training every minute. The training is taken to go on for this time.
WORKER_REPORTED_S = 90.0
#: People start sites one after the other. So that the first one does not finish the run alone, a
#: site that has never been heard is asked for so long after version 1.
STARTING_S = 600.0
#: If the answer of a site without reports has taken longer, the site may have been away.
LONGEST_UNREPORTED_S = 1800.0
#: A refusal is an event, so it can overtake its site's last update. It ends no run for so long.
LAST_UPDATE_S = 15.0


class LivenessTracker:
    """Keeps the states of sites, and of pooled clients that report their work."""

    def __init__(
        self, experiment: Experiment, roster: Roster, hangs: HangDetector, unable: Container[str]
    ) -> None:
        """unable: the sites that have only failed before this start."""
        self._unable_at_start = unable
        self.hangs = hangs
        self._experiment = experiment
        self._roster = roster
        self._starting_until = inf
        #: The sites of which this leader has had no event, if it hears events at all.
        self.without_reports: set[str] = set()

    def start(self, version: int, answered: Container[str], now: float, elapsed_s: float) -> None:
        """Expect all sites. answered: those that owe no answer to this version."""
        experiment = self._experiment
        for site in experiment.residents:
            if version or site in answered:
                self.is_back(site, version, now, has_answered=site in answered)
            elif experiment.has_site_rounds and experiment.awaits_trainings:
                client = self._roster.move(site, "invite")
                client.until = client.limit = now - elapsed_s + LONGEST_S
            else:
                self._roster.move(site, "list")
            if site in self._unable_at_start:
                self._roster.move(site, "give up")

    def start_version(self, version: int, now: float) -> None:
        """Ask the sites that are there for the new version, and give up on those that time out."""
        self._starting_until = min(self._starting_until, now + STARTING_S)
        for site in self._experiment.residents:
            client = self._roster[site]
            if client.state in ("paused", "failed"):
                self.is_back(site, version, now)
            elif client.state in ("new", "undecided") and now < self._starting_until:
                client = self._roster.move(site, "list")
                client.until = client.limit = -inf
            elif client.until <= now:
                self._roster.move(site, "hang" if self._is_hung(site) else "time out")

    def is_back(self, site: str, version: int, now: float, has_answered: bool = False) -> None:
        """Note that a site is there, and trains next. has_answered: only for the next version."""
        if self._roster.move(site, "finish").state == "finished":
            return
        client = self._roster.move(site, "pause" if has_answered else "ask")
        took_s = min(client.took_s or 0.0, LONGEST_UNREPORTED_S) * (site in self.without_reports)
        client.until = client.limit = now + max(self._experiment.deadline_s, 2 * took_s)
        client.asked_at, client.began = now, version

    def leaves(self, site: str, version: int) -> None:
        """Note that a site stops."""
        self._roster.move(site, "leave").began = version

    def declines(self, site: str, refusal: Refusal, version: int, now: float) -> None:
        """Note that a site trains no more. Saying so again does not prolong the wait for it."""
        before = self._roster[site].state
        is_done = refusal is Refusal.TRAININGS_DONE and self._experiment.dp_sgd is not None
        client = self._roster.move(site, "reach limit" if is_done else "decline")
        client.refusal = refusal
        if client.state != before:
            client.until = client.limit = now + LAST_UPDATE_S
            client.began = version

    def answers(self, site: str, base: int, version: int, now: float, has_answered: bool) -> None:
        """Note a site's update from this base version. It may arrive after the site has left or
        declined.
        """
        client = self._roster[site]
        if client.state == "declined" and base < client.began:
            return
        if client.state != "left" or base > client.began:
            self.is_back(site, version, now, has_answered)

    def joins(self, site: str, version: int, now: float, has_answered: bool) -> None:
        """Note that a site has accepted the run, or has started again."""
        self.hangs.started(site)
        self.is_back(site, version, now, has_answered)
        if self.hangs.keeps_restarting(site):
            self._roster.move(site, "hang")

    def reports(
        self, name: str, version: int, now: float, pause_report: PauseReport | None
    ) -> None:
        """Note that a client says that it is at work."""
        if self._roster[name].state == "quarantined":
            self._roster[name].until = now + WORKER_REPORTED_S
        if not self._may_work(name):
            return
        if not is_site(name) and self._roster[name].state == "asked":
            self.hangs.begins_turn(name)
        holds_s = SITE_REPORTED_S if is_site(name) else WORKER_REPORTED_S
        limit = self.hangs.limit_after(name, now, pause_report, holds_s)
        if limit <= now:
            self._roster.move(name, "hang").until = now + holds_s
        else:
            if self._roster[name].state not in WITH_TURN:  # a site that has been away
                self._roster[name].asked_at = now
            self.works(name, version, min(now + holds_s, limit), limit)

    def works(self, name: str, version: int, until: float, limit: float) -> None:
        """Note that a client is at work. The times are those of ``Client``."""
        if not self._may_work(name):
            return
        has_begun = self._roster[name].state in WITH_TURN
        client = self._roster.move(name, "work")
        client.until = until
        client.limit = limit
        if not has_begun:
            client.began = version

    def find_hangs(self, now: float) -> None:
        """Note the pooled clients whose limit has passed since their last report."""
        for name in self.hangs.reported():
            client = self._roster[name]
            if not is_site(name) and client.until <= now and self._is_hung(name):
                self._roster.move(name, "hang").until = now + WORKER_REPORTED_S

    def cannot_hear(self, now: float) -> None:
        """Give the sites time for another report, because their silence says nothing."""
        for site in self._experiment.residents:
            client = self._roster[site]
            if client.state in ("new", "asked", "working"):
                client.until = max(client.until, now + SITE_REPORTED_S)
                client.limit = max(client.limit, client.until)

    def state_at(self, name: str, now: float) -> State:
        """Returns a client's state, with what the next version will conclude from the time."""
        client = self._roster[name]
        if client.state != "working" or client.until > now:
            return client.state
        return "hung" if self._is_hung(name) else "silent"

    def _is_hung(self, name: str) -> bool:
        client = self._roster[name]
        has_reached_limit = client.state == "working" and client.limit <= client.until
        return has_reached_limit and self.hangs.seems_hung(name)

    def _may_work(self, name: str) -> bool:
        """A report can arrive after the answer or the refusal that has ended its training."""
        state = self._roster[name].state
        if is_site(name):
            return state not in ("paused", "declined", "finished")
        return state in WITH_TURN
