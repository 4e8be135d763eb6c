"""How fast a run makes versions, for ``updates/s`` and ``time left``."""

from collections import deque
from typing import NamedTuple

from fluffle.schemas.settings import ExperimentTable

#: The pace is measured over at least so many seconds, and at least so many versions.
_SECONDS = 15.0
_VERSIONS = 5


class _Mark(NamedTuple):
    at: float
    version: int
    updates: int


class Rates(NamedTuple):
    """The counted updates per second, and the seconds until the last version."""

    updates_per_s: float
    left_s: float


def expected_end(table: ExperimentTable, version: int, elapsed_s: float) -> float:
    """Returns the version with which a run will end, if it keeps its pace by its own clock."""
    if table.max_minutes is None or version < 1 or elapsed_s <= 0:
        return table.versions
    return min(table.versions, version * 60 * table.max_minutes / elapsed_s)


def ends_by_time(table: ExperimentTable, version: int, elapsed_s: float) -> bool:
    """Returns whether a run is closer to its time limit than to its last version."""
    limit = table.max_minutes
    return limit is not None and elapsed_s / (60 * limit) >= version / table.versions


class ThroughputMeter:
    """Measures from version to version, because a version may take a moment or hours."""

    def __init__(self) -> None:
        self._marks: deque[_Mark] = deque()

    def see(self, now: float, version: int, updates: int) -> None:
        """Note the newest version, and the number of updates in all versions."""
        marks = self._marks
        if version < 0 or (marks and marks[-1].version == version):
            return
        marks.append(_Mark(now, version, updates))
        while len(marks) > _VERSIONS + 1 and now - marks[1].at >= _SECONDS:
            marks.popleft()

    def rates(self, now: float, last_version: float) -> Rates | None:
        """Returns the rates; None until versions were seen for a second."""
        if not self._marks or self._marks[-1].at - self._marks[0].at < 1:
            return None
        first = self._marks[0]
        newest = self._marks[-1]
        versions = newest.version - first.version
        usual_s = (newest.at - first.at) / versions
        waited_s = min(now - newest.at, usual_s)
        # If the next version is late, the extra time slows the pace.
        passed_s = now - first.at - waited_s
        left_s = passed_s / versions * (last_version - newest.version) - waited_s
        return Rates((newest.updates - first.updates) / passed_s, max(0.0, left_s))
