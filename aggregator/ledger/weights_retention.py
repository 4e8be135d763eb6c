"""Finds out which weights files a run still needs, and which version is the best one.

The aggregator makes newer versions while one is evaluated, and any evaluation may show that its
version is the best. So an evaluator announces each version that it begins to measure, and the
ledger keeps these weights until the result arrives. An announcement takes time, too, so the newest
versions without an evaluation stay as well.
"""

import json
from collections.abc import Sequence

from fluffle.aggregator.coordinator.site_metric_means import LAG
from fluffle.aggregator.ledger.disk import explain_write_errors
from fluffle.aggregator.ledger.reader import LedgerReader
from fluffle.aggregator.strategies.evaluation_score import score_of
from fluffle.base.sizes import MIB
from fluffle.schemas import Evaluation

#: So many versions may wait for an evaluation. Small models make versions quickly, so more of them
#: may wait, as far as they fit into the bytes.
AWAITED = 8
_AWAITED_IF_SMALL = 64
_AWAITED_BYTES = 64 * MIB
#: Announcements leave room for so many of the newest versions.
_NEWEST = 2
#: How many versions are searched for the first one whose evaluation is due.
_LOOK_BACK = 1000
#: The key of ``meta`` with the evaluators and versions of the open announcements, oldest first.
ANNOUNCED = "announced"

Announcement = tuple[str, int]


def needed_files(ledger: LedgerReader, keep: int, replays: bool) -> set[str]:
    """Returns the names of the files of the last versions, of the best version and of the open
    buffer, the clients' files, and the files for a replay.
    """
    rows = ledger.query("SELECT file FROM versions ORDER BY version DESC LIMIT ?", keep)
    if (best := ledger.best()) is not None:
        rows.append((best[1],))
    if replays:
        rows += ledger.query("SELECT file FROM versions WHERE version = 0")
    buffer_file = ledger.meta.get("buffer_file")
    names = {name for (name,) in rows} | {*ledger.cache_files(), *ledger.state_files().values()}
    return names | ({buffer_file} if buffer_file else set())


def awaited_files(ledger: LedgerReader, every_updates: int) -> set[str]:
    """Returns the names of the files of the versions whose evaluation may still arrive."""
    at_sites = ledger.has_site_results()
    if not (every_updates or at_sites):
        return set()
    newest = ledger.latest_version()
    ((evaluated,),) = ledger.query("SELECT COALESCE(MAX(version), -1) FROM evaluations")
    with explain_write_errors(ledger.folder):  # somebody may have deleted it
        size = (ledger.store.folder / ledger.file_of(newest)).stat().st_size
    room = max(AWAITED, min(_AWAITED_IF_SMALL, _AWAITED_BYTES // size))
    versions = [version for _, version in reversed(_announced(ledger))]
    first = evaluated + 1
    if at_sites:  # a mean waits for sites that are behind
        room = max(room, LAG + 1)
        shared = (
            "SELECT DISTINCT version FROM site_results WHERE version > ? ORDER BY 1 DESC LIMIT ?"
        )
        versions += [version for (version,) in ledger.query(shared, evaluated, room)]
    elif evaluated >= 0:
        first = _first_due(ledger, evaluated, every_updates)
    versions = [*dict.fromkeys(versions)][: room - _NEWEST]
    versions += range(newest, max(first - 1, newest - room), -1)
    kept = [*dict.fromkeys(versions)][:room]
    marks = ", ".join("?" * len(kept))
    rows = ledger.query(f"SELECT file FROM versions WHERE version IN ({marks})", *kept)
    return {file for (file,) in rows}


def with_announcement(ledger: LedgerReader, evaluator: str, version: int) -> str | None:
    """Returns the ledger's announcements with this one; None if it changes nothing."""
    known = _announced(ledger)
    is_judged = ledger.count("evaluations WHERE version = ? AND worker = ?", version, evaluator)
    if is_judged or (evaluator, version) in known or version > ledger.latest_version():
        return None
    return _as_record([*known, (evaluator, version)])


def without_announcement(ledger: LedgerReader, evaluation: Evaluation) -> str:
    """Returns the announcements that stay open. An evaluator's results arrive in order, so its
    earlier announcements end, too.
    """
    return _as_record(
        [
            (evaluator, version)
            for evaluator, version in _announced(ledger)
            if evaluator != evaluation.worker or version > evaluation.version
        ]
    )


def new_best(ledger: LedgerReader, evaluation: Evaluation) -> str | None:
    """If this evaluation is the best so far and the version's weights still exist, returns the
    record of the new best version. Otherwise, returns None.
    """
    score = score_of(evaluation.metrics, ledger.best_by)
    best = ledger.meta.get("best")
    if score is None or (best is not None and score <= json.loads(best)[2]):
        return None
    if evaluation.version < ledger.compared_from:
        return None
    rows = ledger.query("SELECT file FROM versions WHERE version = ?", evaluation.version)
    if rows and (ledger.store.folder / rows[0][0]).exists():
        return json.dumps([evaluation.version, rows[0][0], score])
    return None


def _announced(ledger: LedgerReader) -> list[Announcement]:
    return [(name, version) for name, version in json.loads(ledger.meta.get(ANNOUNCED, "[]"))]


def _as_record(announcements: Sequence[Announcement]) -> str:
    """An evaluator that has died never ends its announcement, so newer ones push it out."""
    return json.dumps(announcements[-_AWAITED_IF_SMALL:])


def _first_due(ledger: LedgerReader, evaluated: int, every_updates: int) -> int:
    """Returns the first version that an evaluator may take after this one."""
    rows = ledger.query(
        "SELECT version FROM (SELECT version, SUM(updates) OVER (ORDER BY version) AS since"
        " FROM (SELECT * FROM versions WHERE version > ? ORDER BY version LIMIT ?))"
        " WHERE since >= ? ORDER BY version LIMIT 1",
        evaluated,
        _LOOK_BACK,
        every_updates,
    )
    return int(rows[0][0]) if rows else evaluated + _LOOK_BACK + 1
