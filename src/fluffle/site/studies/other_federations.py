"""Follows the updates that one federation's audit log does not have: those of the site's other
federations, present or left, of its earlier logs, and of folders that share its patients.
"""

from collections.abc import Iterator
from itertools import islice

from fluffle.site.setup.folder import AUDIT, SiteFolder
from fluffle.site.studies.account_file import AccountFile, Line, origin_of


class OtherFederations:
    """Yields each of their lines once."""

    def __init__(self, site: SiteFolder, own: str) -> None:
        self.account = AccountFile(site)
        self._log = site.records(own) / AUDIT
        self._origin = origin_of(site, own)
        self._seen = 0

    def all_entries(self) -> list[Line]:
        """Returns all their lines, the oldest first."""
        self.account.read()
        lines = (
            one for one in self.account.lines.values() if not self.account.is_in(self._log, one)
        )
        return sorted(lines, key=lambda line: line.get("at", 0))

    def new_entries(self) -> Iterator[tuple[Line, bool]]:
        """Yields the lines that were added since the last call, and for each whether it is from an
        earlier log of this federation.
        """
        self.account.read()
        for line in islice(self.account.lines.values(), self._seen, None):
            self._seen += 1
            if not self.account.is_in(self._log, line):
                yield line, self._origin.items() <= line.items()
