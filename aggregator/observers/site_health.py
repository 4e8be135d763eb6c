"""Knows which sites are there, how their data are, and whose updates harm the model.

A run that rests asks nothing of its sites, so only their heartbeats show that one has died.
"""

import logging
from collections.abc import Callable, Iterator

from fluffle.aggregator.coordinator.coordinator import Coordinator
from fluffle.schemas import Event
from fluffle.schemas.wire.run_status import SITE_REPORTED_S
from fluffle.schemas.wire.update_facts import SiteHealth

_log = logging.getLogger(__name__)


class HealthWatch:
    """A client that has never sent a heartbeat is never called silent."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        #: From the newest heartbeat of each site. Displays read it in other threads, so it is
        #: replaced and never changed.
        self.of_sites: dict[str, SiteHealth] = {}
        self._heard_at: dict[str, float] = {}
        self._left: set[str] = set()
        self._logged: set[tuple[str, str]] = set()

    def hear(self, event: Event) -> None:
        """Note an event that a site has sent about itself."""
        if event.kind == "heartbeat":
            self.of_sites = self.of_sites | {event.worker: event.health or SiteHealth()}
        self.saw(event.worker)
        if event.kind == "left":
            self._left.add(event.worker)

    def saw(self, site: str) -> None:
        """Note any other message of a site."""
        self._heard_at[site] = self._clock()
        self._left.discard(site)

    def is_silent(self, site: str, now: float) -> bool:
        """Returns whether the site's heartbeats have ended."""
        return site in self.of_sites and now > self._heard_at.get(site, now) + SITE_REPORTED_S

    def worst(self, most: int) -> dict[str, SiteHealth]:
        """Returns the health of so many sites that tell it, those with a trouble first."""
        told = [(site, one) for site, one in self.of_sites.items() if one != SiteHealth()]
        return dict(sorted(told, key=lambda pair: (not _trouble_of(pair[1]), pair[0]))[:most])

    def sentences(self, coordinator: Coordinator) -> str:
        """Returns what the status says."""
        return " ".join(f"{site} {trouble}." for site, trouble in self._troubles(coordinator))

    def log_news(self, coordinator: Coordinator) -> None:
        """Log each trouble when it begins or changes."""
        troubles = {*self._troubles(coordinator)}
        for site, trouble in sorted(troubles - self._logged):
            kind = f"health of {site}: {trouble.partition(' ')[0]}"
            _log.warning(f"{site} {trouble}", extra={"kind": kind, "every_s": 600.0})
        self._logged = troubles

    def _troubles(self, coordinator: Coordinator) -> Iterator[tuple[str, str]]:
        yield from sorted(coordinator.suspects.found.items())
        now = self._clock()
        for site, health in self.of_sites.items():
            if self.is_silent(site, now):
                if coordinator.rests:  # otherwise, each version shows who is missing
                    yield site, "has left" if site in self._left else "is silent"
            elif trouble := _trouble_of(health):
                yield site, trouble


def _trouble_of(health: SiteHealth) -> str:
    if health.is_unreadable:
        return "cannot read its new data, and keeps its earlier rows; its log says why"
    if count := health.bad_rows:
        rows = "1 row" if count == 1 else f"{count:,} rows"
        return f"leaves out {rows} that it cannot read; its log names the first"
    if count := health.unknown_categories:
        cells = "1 cell" if count == 1 else f"{count:,} cells"
        return f"has {cells} with a category that the model does not know; its log names it"
    return ""
