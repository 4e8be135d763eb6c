"""Knows from their heartbeats which sites of an endless run are there, and can read their data.

A run that rests asks nothing of its sites, so nothing else would show that one has died.
"""

import logging
from collections.abc import Callable, Iterator

from fluffle.schemas import Event
from fluffle.schemas.wire.run_status import SITE_REPORTED_S

_log = logging.getLogger(__name__)


class SiteHealth:
    """A client that has never sent a heartbeat is not judged."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        #: The newest heartbeat of each site that has not left.
        self.heartbeats: dict[str, Event] = {}
        self._heard_at: dict[str, float] = {}
        self._logged: set[tuple[str, str]] = set()

    def hear(self, event: Event) -> None:
        """Note an event that a site has sent about itself."""
        if event.kind == "heartbeat":
            self.heartbeats[event.worker] = event
        elif event.kind == "left":
            self.heartbeats.pop(event.worker, None)
        self.saw(event.worker)

    def saw(self, site: str) -> None:
        """Note any other message of a site."""
        self._heard_at[site] = self._clock()

    def is_silent(self, site: str, now: float) -> bool:
        """Returns whether the site's heartbeats have ended."""
        return site in self.heartbeats and now > self._heard_at.get(site, now) + SITE_REPORTED_S

    def sentences(self, rests: bool) -> str:
        """Returns what the status says. rests: whether no version shows who is missing."""
        return " ".join(f"{site} {trouble}." for site, trouble in self._troubles(rests))

    def log_news(self, rests: bool) -> None:
        """Log each trouble when it begins or changes."""
        troubles = {*self._troubles(rests)}
        for site, trouble in sorted(troubles - self._logged):
            _log.warning(f"{site} {trouble}", extra={"kind": f"health of {site}", "every_s": 600.0})
        self._logged = troubles

    def _troubles(self, rests: bool) -> Iterator[tuple[str, str]]:
        now = self._clock()
        for site, event in [*self.heartbeats.items()]:  # displays ask from other threads
            if self.is_silent(site, now):
                if rests:
                    yield site, "is silent"
            elif event.is_unreadable:
                yield site, "cannot read its new data, and keeps its earlier rows; its log says why"
            elif count := event.bad_rows:
                rows = "1 row" if count == 1 else f"{count:,} rows"
                yield site, f"leaves out {rows} that it cannot read; its log names the first"
