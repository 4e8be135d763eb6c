"""Reads the facts about a run, for all code that shows such facts.

``open_ledger`` opens a run folder, ``read_run_facts`` reads the run. Summaries, commands, the live
page and metrics only format these facts.
"""

import json
import sqlite3
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Any, Literal, NamedTuple

from fluffle.aggregator.ledger.corruption_checks import diagnose_damage
from fluffle.aggregator.ledger.facts import totals
from fluffle.aggregator.ledger.facts.divergence import diverged_at
from fluffle.aggregator.ledger.facts.link_limit import link_advice
from fluffle.aggregator.ledger.facts.machines import Machine, machines
from fluffle.aggregator.ledger.facts.personal_models import (
    UNTOLD,
    OwnModels,
    exported_metrics,
    has_untrained_model,
    own_models_at,
    with_own_models,
)
from fluffle.aggregator.ledger.facts.result import result_evaluation, result_version
from fluffle.aggregator.ledger.facts.sites import Site, sites
from fluffle.aggregator.ledger.facts.totals import Traffic, UpdateSums
from fluffle.aggregator.ledger.facts.worker_totals import WorkerTotals, add_work
from fluffle.aggregator.ledger.reader import LEDGER, LedgerReader
from fluffle.aggregator.ledger.run_life import Lapse, Recorded, life_in
from fluffle.schemas import Experiment, UserError
from fluffle.schemas.metrics.client_spread import CLIENT, OF_GLOBAL, OF_OWN, OF_SITES
from fluffle.schemas.metrics.site_metrics import is_mean

Order = Literal["version", "turn", "newest"]
_ORDERS: Mapping[Order, str] = {
    "version": "version IS NULL, version, position",
    "turn": "turn",
    "newest": "rowid DESC",
}
#: The number of recent versions over which the pace is measured.
_PACE = 20


@dataclass(frozen=True)
class RunFacts:
    """The state of a run at one moment. Updates count as soon as they are recorded, even if they
    are not in a version yet.
    """

    run_id: str
    #: As in ``Life``.
    status: str
    lapse: Lapse | None
    #: The reason why the run ended, in one line.
    detail: str
    #: The version at which the run has diverged; None if it has not.
    diverged_at: int | None
    experiment: Experiment
    virtual: bool
    epoch: int
    #: The time when the run began, as in ``RunStamp``. Later runs have a larger value.
    run_started: int
    #: The run's duration so far, by its own clock (real or virtual).
    elapsed_s: float
    #: The newest version. -1 if the run has no version yet.
    version: int
    #: ``made_at``: when the newest version was made, in seconds since 1970. ``pace_s``: the median
    #: time between two versions. A single pause does not change this median.
    made_at: float | None
    pace_s: float | None
    #: The number of versions by the reason why their buffer was closed, such as quorum or deadline.
    #: Version 0 is not included.
    closed_by: dict[str, int]
    #: ``counted``: updates in versions. ``buffered``: updates of the open buffer that the ledger
    #: has already stored.
    counted: int
    buffered: int
    #: Rejected messages by reason, the most frequent first.
    rejected: dict[str, int]
    duplicates: int
    dropouts: int
    failures: int
    #: The version that users get unless they name one.
    result_version: int
    #: This version and its metrics. As long as it is not measured: the newest evaluated one.
    evaluated_version: int | None
    metrics: dict[str, float]
    #: The clients' own models at the newest evaluated version.
    own_models: OwnModels
    sites: list[Site]
    #: Sums over all recorded updates, by staleness.
    by_staleness: Mapping[int, UpdateSums]
    #: The traffic of all other messages, which were rejected, repeated or lost.
    besides: Traffic
    #: In the tables ``updates`` and ``evaluations``: the number of the last row that these facts
    #: include.
    last_update: int
    last_evaluation: int

    @property
    def of_result(self) -> dict[str, float]:
        """The metrics, unless the run has ended with another model than the one they describe."""
        is_other = self.status != "running" and self.evaluated_version != self.result_version
        return {} if is_other else self.metrics

    @property
    def of_model(self) -> dict[str, float]:
        """The metrics, without those about differences between clients."""
        return {name: value for name, value in self.metrics.items() if not name.startswith(CLIENT)}

    @property
    def by_client(self) -> dict[str, float]:
        """The metrics about differences between clients, without their prefix."""
        found = self.metrics.items()
        return {n.removeprefix(CLIENT): value for n, value in found if n.startswith(CLIENT)}

    @property
    def arrived(self) -> UpdateSums:
        """The sums over all updates that the ledger has recorded."""
        return sum(self.by_staleness.values(), UpdateSums())

    @property
    def bytes_up(self) -> int:
        """The size of all messages that clients have sent, counted or not."""
        return self.arrived.bytes_up + self.besides.bytes_up

    @property
    def bytes_down(self) -> int:
        """The size of all models that clients have received."""
        return self.arrived.bytes_down + self.besides.bytes_down

    @property
    def train_fraction(self) -> float | None:
        """The share of the slots' time that was used for training."""
        arrived = self.arrived
        return arrived.train_s / arrived.slot_s if arrived.slot_s else None


class VersionTime(NamedTuple):
    """When a version was made: in seconds since 1970, and by the run's own clock."""

    version: int
    made_at: float
    elapsed_s: float


@contextmanager
def open_ledger(folder: Path) -> Iterator[LedgerReader]:
    """Open the run in this folder read-only. All queries see the run as it is at this moment.

    Raises: NoRun if the folder has no run. If the run cannot be read, raises another UserError.
    """
    try:
        with diagnose_damage(folder), closing(LedgerReader(folder)) as ledger, ledger.snapshot():
            yield ledger
    except sqlite3.DatabaseError as error:  # the ledger is not damaged
        raise UserError(
            f"{folder / LEDGER} cannot be read now ({error}): repeat the command"
        ) from error


def read_run_meta(folder: Path) -> dict[str, str]:
    """Returns a dict of the ledger's facts about the whole run in this folder, such as its status.

    If the folder has no readable run, the result is empty. Call ``open_ledger`` to get an error
    with the reason.
    """
    try:
        with open_ledger(folder) as ledger:
            return ledger.meta
    except UserError:
        return {}


def read_run_facts(ledger: LedgerReader, before: RunFacts | None = None) -> RunFacts:
    """Returns the present facts about the run.

    before: the facts that an earlier call returned for this folder. If the folder still has the
    same run, the function reads only newer versions and updates, so its cost does not grow with the
    run.
    """
    meta = ledger.meta
    if before is not None and before.run_id != meta["run_id"]:
        before = None
    last, known = (before.last_update, before.by_staleness) if before else (0, {})
    closed_by, counted = (dict(before.closed_by), before.counted) if before else ({}, 0)
    if before is None:
        counted = ledger.pruned.counted
    for reason, versions, size in ledger.query(
        "SELECT closed_by, COUNT(*), TOTAL(updates) FROM versions"
        " WHERE closed_by != 'initial' AND version > ? GROUP BY 1",
        before.version if before else -1,
    ):
        closed_by[reason] = closed_by.get(reason, 0) + versions
        counted += int(size)
    new = totals.sums_by_staleness(ledger, last)
    added = {
        staleness: known.get(staleness, UpdateSums()) + more for staleness, more in new.items()
    }
    made = ledger.query("SELECT made_at FROM versions ORDER BY version DESC LIMIT ?", _PACE + 1)
    between = [later - earlier for (later,), (earlier,) in pairwise(made)]
    (besides,) = ledger.query(
        "SELECT TOTAL(messages), TOTAL(bytes_up), TOTAL(bytes_down) FROM traffic"
    )
    evaluated_version, metrics = result_evaluation(ledger)
    own_models = before.own_models if before else UNTOLD
    if evaluated_version is not None:
        # Whichever version is the result, the clients have only their newest models.
        newest = max(evaluated_version, totals.newest_evaluation(ledger)[0] or 0)
        own_models = own_models_at(ledger, newest, own_models)
        metrics = with_own_models(ledger, {newest: metrics}, own_models)[newest]
        if own_models.summary:
            metrics = metrics | exported_metrics(ledger)
    life = life_in(ledger.folder, Recorded.of(ledger))
    return RunFacts(
        run_id=meta["run_id"],
        status=life.status,
        lapse=life.lapse,
        detail=meta.get("detail", ""),
        diverged_at=diverged_at(ledger),
        experiment=ledger.experiment,
        virtual=meta.get("clock") == "virtual",
        epoch=int(meta.get("epoch", 0)),
        run_started=int(meta["run_started"]),
        elapsed_s=float(meta.get("elapsed_s", 0)),
        version=ledger.latest_version(),
        made_at=made[0][0] if made else None,
        pace_s=median(between) if between else None,
        closed_by=closed_by,
        counted=counted,
        buffered=ledger.count("updates WHERE version IS NULL AND disposition = 'buffered'"),
        rejected=totals.rejections_by_reason(ledger),
        duplicates=int(meta.get("duplicates", 0)),
        dropouts=ledger.count("dropouts"),
        failures=totals.failures(ledger),
        result_version=result_version(ledger),
        evaluated_version=evaluated_version,
        metrics=metrics,
        own_models=own_models,
        sites=sites(ledger),
        by_staleness={**known, **added},
        besides=Traffic(*map(int, besides)),
        last_update=_last_row(ledger, "updates"),
        last_evaluation=_last_row(ledger, "evaluations"),
    )


def measured_on(ledger: LedgerReader, now: RunFacts) -> str:
    """Returns what the run's metrics describe, so that a table can mark those that differ."""
    if now.own_models.summary and has_untrained_model(ledger):
        return OF_OWN
    newest = ledger.query("SELECT worker FROM evaluations ORDER BY version DESC LIMIT 1")
    return OF_SITES if newest and is_mean(newest[0][0]) else OF_GLOBAL


def read_machines(
    ledger: LedgerReader, work: Mapping[str, WorkerTotals] | None = None
) -> list[Machine]:
    """Returns the machines of the run's pooled workers, the least useful first. Sites are left out.

    work: what ``add_work`` has summed up. Default: read all updates.
    """
    found = machines(ledger, add_work(ledger, {}) if work is None else work)
    return [machine for machine in found if not machine.is_site]


def machine_facts(ledger: LedgerReader) -> dict[str, Any]:
    """Returns the keys of a summary that describe the machines and their links."""
    work = {} if ledger.meta.get("clock") == "virtual" else add_work(ledger, {})
    found = read_machines(ledger, work)
    return {"machines": [one.row() for one in found], "slow_link": link_advice(ledger, work)}


def evaluations_since(
    ledger: LedgerReader, before: RunFacts | None
) -> dict[int, tuple[float, dict[str, Any]]]:
    """Returns the evaluations that are newer than the facts in ``before``, by version.

    Each evaluation has the version's time, in seconds since the run began, and the version's
    metrics. The last version is evaluated a second time, on test examples.
    """
    rows = ledger.query(
        "SELECT e.version, COALESCE(v.elapsed_s, e.elapsed_s), e.metrics"
        " FROM evaluations e LEFT JOIN versions v ON v.version = e.version"
        " WHERE e.rowid > ? ORDER BY e.rowid",
        before.last_evaluation if before else 0,
    )
    stored = {version: json.loads(text) for version, _, text in rows}
    metrics = with_own_models(ledger, stored, before.own_models if before else UNTOLD)
    return {version: (elapsed_s, metrics[version]) for version, elapsed_s, _ in rows}


def updates(
    ledger: LedgerReader, columns: Sequence[str], order: Order = "version", most: int = -1
) -> list[Any]:
    """Returns these columns of the recorded updates. The update that made version 0 is left out.

    most: the largest number of rows; -1 for all.
    """
    select = f"SELECT {', '.join(columns)} FROM updates WHERE turn > 0"
    return ledger.query(f"{select} ORDER BY {_ORDERS[order]} LIMIT ?", most)


def newest_versions(ledger: LedgerReader, most: int) -> list[VersionTime]:
    """Returns the last versions, the oldest first."""
    rows = ledger.query(
        "SELECT version, made_at, elapsed_s FROM versions ORDER BY version DESC LIMIT ?", most
    )
    return [VersionTime(*row) for row in reversed(rows)]


def updates_after(ledger: LedgerReader, version: int, most: int) -> list[Any]:
    """Returns client, base version, version, staleness and ``slot_s`` of the updates in later
    versions, the newest first.
    """
    return ledger.query(
        "SELECT client, base_version, version, staleness, slot_s FROM updates"
        " WHERE version > ? ORDER BY version DESC LIMIT ?",
        version,
        most,
    )


def newest_dropouts(ledger: LedgerReader, most: int) -> list[tuple[str, float]]:
    """Returns client and time of the last dropouts, the newest first."""
    return ledger.query("SELECT client, at FROM dropouts ORDER BY rowid DESC LIMIT ?", most)


def newest_failures(ledger: LedgerReader, most: int) -> list[tuple[str, str, str, float]]:
    """Returns client, worker, reason and time of the last failed trainings, the newest first."""
    return ledger.query(
        "SELECT client, worker, reason, at FROM failures ORDER BY rowid DESC LIMIT ?", most
    )


def _last_row(ledger: LedgerReader, table: str) -> int:
    return int(ledger.query(f"SELECT COALESCE(MAX(rowid), 0) FROM {table}")[0][0])
