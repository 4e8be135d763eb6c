"""Finds out how many updates a run's versions really had, compared with its quorum."""

from collections import Counter
from dataclasses import dataclass
from itertools import accumulate

from fluffle.aggregator.ledger.reader import LedgerReader
from fluffle.schemas import Experiment

#: A version is small if it has at most this share of the quorum.
SMALL_SHARE = 0.5
_FEWEST = "aggregation.min_updates sets the fewest updates of a version."
#: The cause and the key that decides, by a small version's ``closed_by``. Other reasons mean that
#: the version had its quorum: the default quorum grows when sites join.
_ADVICE = {
    "deadline": f"The clients that had not answered were not at work. {_FEWEST}",
    "failures": f"The trainings of the missing clients had failed. {_FEWEST}",
    "last trainings": f"The missing clients had reached dp_sgd.trainings. {_FEWEST}",
    "absences": f"The missing clients had left, were silent or hung. {_FEWEST}",
}


@dataclass(frozen=True)
class SmallVersions:
    """Most versions of a run had far fewer updates than its quorum."""

    count: int
    versions: int
    #: The median number of updates in a version.
    usual: int
    quorum: int
    #: What has closed most of the small versions.
    closed_by: str
    #: The cause and the key that decides, as sentences.
    advice: str

    def __str__(self) -> str:
        return (
            f"{self.count:,} of {self.versions:,} versions had far fewer updates than the quorum "
            f"of {self.quorum:,}, usually {self.usual:,}. {self.advice}"
        )


@dataclass(frozen=True)
class VersionSizes:
    """The number of updates in the versions of a run that has a quorum."""

    #: The median. For a run without versions, the quorum.
    usual: int
    small: SmallVersions | None = None


def version_sizes(ledger: LedgerReader) -> VersionSizes | None:
    """Returns None if the quorum plays no part in the run."""
    experiment = ledger.experiment
    # Under privacy.sampling, the number of updates is secret. A user's trigger may ignore K.
    if experiment.samples_secretly or experiment.aggregation.trigger not in ("updates", "clients"):
        return None
    if experiment.has_grace:
        return None
    rows = ledger.query(
        "SELECT updates, closed_by, COUNT(*) FROM versions WHERE version > 0"
        " GROUP BY 1, 2 ORDER BY 1, 2"
    )
    if any(closed_by == "strategy" for _, closed_by, _ in rows):
        return None
    quorum = experiment.quorum
    if not rows:
        return VersionSizes(quorum)
    versions = sum(count for *_, count in rows)
    so_far = accumulate(count for *_, count in rows)
    usual = next(size for (size, *_), n in zip(rows, so_far, strict=True) if 2 * n >= versions)
    small: Counter[str] = Counter()
    for size, closed_by, count in rows:
        if closed_by in _ADVICE and size <= SMALL_SHARE * quorum:
            small[closed_by] += count
    if 2 * small.total() <= versions:
        return VersionSizes(usual)
    ((cause, _),) = small.most_common(1)
    advice = _advice(cause, experiment)
    return VersionSizes(usual, SmallVersions(small.total(), versions, usual, quorum, cause, advice))


def small_versions(ledger: LedgerReader) -> SmallVersions | None:
    """Returns None unless most versions had far fewer updates than the quorum."""
    sizes = version_sizes(ledger)
    return sizes.small if sizes else None


def incomplete_versions(ledger: LedgerReader) -> dict[str, list[list[int]]]:
    """Returns the versions that were made without their quorum, by ``closed_by``. Consecutive
    versions are given as the first and the last.
    """
    found: dict[str, list[list[int]]] = {}
    experiment = ledger.experiment
    if experiment.samples_secretly or experiment.aggregation.trigger == "deadline":
        return found
    # A deadline only divides a round of the default. Its other updates count in the next version.
    causes = [cause for cause in _ADVICE if cause != "deadline" or not experiment.has_grace]
    places = ", ".join("?" * len(causes))
    asked = f"SELECT version, closed_by FROM versions WHERE closed_by IN ({places}) ORDER BY 1"
    for version, closed_by in ledger.query(asked, *causes):
        ranges = found.setdefault(closed_by, [])
        if ranges and ranges[-1][1] == version - 1:
            ranges[-1][1] = version
        else:
            ranges.append([version, version])
    return found


def _advice(closed_by: str, experiment: Experiment) -> str:
    if closed_by != "deadline" or experiment.awaits_trainings:
        return _ADVICE[closed_by]
    return (
        f"The deadline came first: aggregation.deadline_s = {experiment.aggregation.deadline_s:g}. "
        "In the next run, increase this key, or set aggregation.on_deadline = 'extend', which "
        "waits for the quorum."
    )
