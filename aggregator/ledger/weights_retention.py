"""Finds out which weights files a run still needs, and which version is the best one."""

from __future__ import annotations

import json

from fluffle.aggregator.coordinator.site_metric_means import LAG
from fluffle.aggregator.ledger.reader import LedgerReader
from fluffle.aggregator.strategies.evaluation_score import score_of
from fluffle.schemas import Evaluation

#: The aggregator makes newer versions while a version is evaluated. So the run folder keeps the
#: weights of versions whose evaluation may still arrive. The first number limits how many weights
#: files are kept for evaluations. The second number limits how many versions are searched for these
#: files.
MAY_BE_BEST = 8
_LOOK_BACK = 1000


def needed_files(ledger: LedgerReader, keep: int, every_updates: int, replays: bool) -> set[str]:
    """Returns the names of the weights files that the run still needs. The run needs the files of
    the last versions, of the best version and of the open buffer, the clients' files,
    and the files for a replay.
    """
    rows = ledger.query("SELECT file FROM versions ORDER BY version DESC LIMIT ?", keep)
    rows += _being_evaluated(ledger, every_updates)
    rows += _being_measured_at_sites(ledger)
    if (best := ledger.best()) is not None:
        rows.append((best[1],))
    if replays:
        rows += ledger.query("SELECT file FROM versions WHERE version = 0")
    buffer_file = ledger.meta.get("buffer_file")
    names = {name for (name,) in rows} | {*ledger.cache_files(), *ledger.state_files().values()}
    return names | ({buffer_file} if buffer_file else set())


def new_best(ledger: LedgerReader, evaluation: Evaluation) -> str | None:
    """If this evaluation is the best so far and the version's weights still exist, returns the
    record of the new best version. Otherwise, returns None.
    """
    score = score_of(evaluation.metrics, ledger.best_by)
    best = ledger.meta.get("best")
    if score is None or (best is not None and score <= json.loads(best)[2]):
        return None
    rows = ledger.query("SELECT file FROM versions WHERE version = ?", evaluation.version)
    if rows and (ledger.store.folder / rows[0][0]).exists():
        return json.dumps([evaluation.version, rows[0][0], score])
    return None


def _being_measured_at_sites(ledger: LedgerReader) -> list[tuple[str]]:
    """Returns the weights files of the versions that may still get a mean over sites."""
    if not ledger.has_site_results():
        return []
    return ledger.query(
        "SELECT file FROM versions"
        " WHERE version > (SELECT COALESCE(MAX(version), -1) FROM evaluations)"
        " ORDER BY version DESC LIMIT ?",
        LAG + 1,
    )


def _being_evaluated(ledger: LedgerReader, every_updates: int) -> list[tuple[str]]:
    """Returns the weights files of the versions that the evaluator may be measuring now. These
    versions are newer than the last evaluated version.

    The weights of a version must still exist when its evaluation arrives, because the evaluation
    may show that this version is the best one.
    """
    last = ledger.query("SELECT MAX(version) FROM evaluations")[0][0]
    if last is None or not every_updates:
        return []
    return ledger.query(
        "SELECT file FROM (SELECT version, file, SUM(updates) OVER (ORDER BY version) AS since"
        " FROM (SELECT * FROM versions WHERE version > ? ORDER BY version LIMIT ?))"
        " WHERE since >= ? ORDER BY version LIMIT ?",
        last,
        _LOOK_BACK,
        every_updates,
        MAY_BE_BEST,
    )
