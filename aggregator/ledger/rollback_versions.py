"""Chooses the older versions whose weights a run keeps, so that it can be rolled back.

The distances between these versions double with their age: a run at version 1,000 has 999, 998,
996, 992, 976, 960, 896, 768, 512 and 0. A run also keeps the versions from just before the newest
sites joined. An endless run does the same for the newest changes of their data.
"""

from fluffle.aggregator.ledger.facts.sites import first_versions, first_versions_of_editions
from fluffle.aggregator.ledger.reader import LedgerReader
from fluffle.base.sizes import MIB
from fluffle.schemas import Experiment

#: For this many versions in which a site counted for the first time, the version before is kept.
JOINS = 8
#: For this many changes of the data, the version at which the run had rested is kept.
CHANGES = 12
#: With ``--replicate``, a copy of the whole folder must fit into the broker's log. Older versions
#: are kept only as far as they fit into this many bytes, beside this many other files.
_REPLICATED_BYTES = 512 * MIB
_OTHER_FILES = 12
#: Even an endless run makes hardly more.
_MOST_VERSIONS = 10_000_000


def keeps_older_versions(experiment: Experiment) -> bool:
    """Returns whether a run keeps older versions."""
    asked = experiment.aggregation.keep_older
    return bool(experiment.residents) if asked is None else asked


def max_older_versions(experiment: Experiment) -> int:
    """Returns about how many older versions a run keeps at its end."""
    if not keeps_older_versions(experiment):
        return 0
    versions = min(experiment.experiment.versions, _MOST_VERSIONS)
    changes = CHANGES if experiment.experiment.is_endless else 0
    return versions.bit_length() + min(JOINS, len(experiment.residents)) + changes


def log_spaced_versions(newest: int) -> list[int]:
    """Returns the two newest multiples of each power of two, the oldest first.

    If a version is left out, it is also left out for every larger ``newest``.
    """
    found = {0}
    for power in range(newest.bit_length()):
        step = 2**power
        multiple = newest - newest % step
        found |= {multiple, multiple - step}
    return sorted(found)


class RollbackVersions:
    """The older versions of one run. Each call reads only the updates of new versions."""

    def __init__(self, ledger: LedgerReader, replicated: bool) -> None:
        self._ledger = ledger
        self._replicated = replicated
        self._first_versions: dict[str, int] = {}
        #: Each site's newest edition, and the versions before the newest changes.
        self._editions: dict[str, int] = {}
        self._before_changes: list[int] = []
        self._read_until = -1

    def files(self, newest: int) -> set[str]:
        """Returns the names of their weights files. newest: the version that was just recorded."""
        ledger = self._ledger
        self._first_versions = first_versions(ledger, self._read_until) | self._first_versions
        if ledger.experiment.experiment.is_endless:
            self._note_changes()
        self._read_until = newest
        before_joins = sorted({first - 1 for first in self._first_versions.values()}, reverse=True)
        wanted = [*before_joins[:JOINS], *log_spaced_versions(newest), *self._before_changes]
        versions = list(dict.fromkeys(wanted))
        if self._replicated:
            size = (ledger.store.folder / ledger.file_of(newest)).stat().st_size
            versions = versions[: max(0, _REPLICATED_BYTES // size - _OTHER_FILES)]
        listed = ", ".join(map(str, versions))
        rows = ledger.query(f"SELECT file FROM versions WHERE version IN ({listed})")
        return {file for (file,) in rows}

    def _note_changes(self) -> None:
        versions = {*self._before_changes}
        for site, edition, first in first_versions_of_editions(self._ledger, self._read_until):
            if edition != self._editions.get(site, 0):
                # The version in between has the answers that have waited during a rest.
                versions.add(max(0, first - 2))
            self._editions[site] = edition
        self._before_changes = sorted(versions, reverse=True)[:CHANGES]
