"""Notices a site that spends most of its time on transfers. It only informs people.

Workers transfer beside their trainings, so ``ledger/facts/link_limit.py`` judges their links.
"""

import logging
from collections.abc import Container
from dataclasses import dataclass

_log = logging.getLogger(__name__)

#: A transfer is reported at this interval, in seconds, so each report stands for this time.
_REPORT_S = 5.0
#: Transfers must take most of this time, in seconds. A single slow download proves little.
_WATCHED_S = 60.0


@dataclass(slots=True)
class _Link:
    since: float
    reported_at: float
    busy_s: float = 0.0


class SlowLinks:
    """Adds up the time in which each participant has reported a download or an upload."""

    def __init__(self, most: int) -> None:
        """most: how many names are remembered."""
        self._most = most
        self._links: dict[str, _Link] = {}
        self._is_logged = False

    def hear(self, name: str, now: float) -> None:
        """Take a report of a transfer."""
        if name in self._links or len(self._links) < self._most:
            link = self._links.setdefault(name, _Link(now, now))
            link.busy_s += min(now - link.reported_at, _REPORT_S)
            link.reported_at = now

    def advice(self, now: float, sites: Container[str]) -> str:
        """Returns a sentence about the busiest site's link, if it is slow, and logs the first."""
        watched = [(n, link) for n, link in self._links.items() if now - link.since >= _WATCHED_S]
        shares = [(link.busy_s / (now - link.since), n) for n, link in watched if n in sites]
        share, name = max(shares, default=(0.0, ""))
        if share <= 0.5:
            return ""
        text = (
            f"{name} spends {100 * share:.0f} % of its time on transfers. A run with "
            'transfer.bits = "auto" sends far fewer bytes'
        )
        if not self._is_logged:
            self._is_logged = True
            _log.info(text)
        return text
