"""Reads and writes the metrics that sites share about their held-out examples.

The tables ``site_results`` and ``site_bins`` are optional. Means over sites are rows of the table
``evaluations``, as long as no evaluator measures the run.
"""

import json
import sqlite3
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from fluffle.aggregator.ledger.schema import has_table
from fluffle.schemas import Evaluation
from fluffle.schemas.metrics.site_metrics import MEAN, evaluation_set_name, is_mean
from fluffle.schemas.wire.auc_bins import AucBins

_TABLE = (
    "CREATE TABLE IF NOT EXISTS site_results (site TEXT NOT NULL, version INTEGER NOT NULL,"
    " metrics TEXT NOT NULL, examples INTEGER NOT NULL, PRIMARY KEY (site, version))"
)
_BINS = (
    "CREATE TABLE IF NOT EXISTS site_bins (site TEXT NOT NULL, version INTEGER NOT NULL,"
    " bins TEXT NOT NULL, PRIMARY KEY (site, version))"
)


class SiteResult(NamedTuple):
    """The metrics of a version at one site."""

    version: int
    metrics: dict[str, float]
    #: The number of held-out examples; 0 if the task does not know it.
    examples: int


def insert_result(db: sqlite3.Connection, site: str, evaluation: Evaluation) -> None:
    """Record a site's metrics. They replace the site's earlier metrics of the same version."""
    db.execute(_TABLE)
    db.execute(
        "INSERT OR REPLACE INTO site_results VALUES (?, ?, ?, ?)",
        (site, evaluation.version, json.dumps(evaluation.metrics), evaluation.examples),
    )
    if evaluation.auc_bins is not None:
        db.execute(_BINS)
        db.execute(
            "INSERT OR REPLACE INTO site_bins VALUES (?, ?, ?)",
            (site, evaluation.version, evaluation.auc_bins.model_dump_json()),
        )


def bins_of(
    db: sqlite3.Connection, results: Mapping[str, Iterable[int]]
) -> dict[tuple[str, int], AucBins]:
    """Returns the bins that came with these versions of each site, by site and version."""
    if not has_table(db, "site_bins"):
        return {}
    select = "SELECT bins FROM site_bins WHERE site = ? AND version = ?"
    return {
        (site, version): bins
        for site, versions in results.items()
        for version in versions
        for (text,) in db.execute(select, (site, version)).fetchall()
        if (bins := AucBins.from_json(text))
    }


def has_results(db: sqlite3.Connection) -> bool:
    """Returns whether any site has shared metrics."""
    return has_table(db, "site_results")


def results_of(db: sqlite3.Connection, site: str, most: int, until: int) -> list[SiteResult]:
    """Returns a site's results up to the version ``until``, the newest first. most: -1 for all."""
    if not has_results(db):
        return []
    rows = db.execute(
        "SELECT version, metrics, examples FROM site_results WHERE site = ? AND version <= ?"
        " ORDER BY version DESC LIMIT ?",
        (site, until, most),
    )
    return [SiteResult(version, json.loads(text), examples) for version, text, examples in rows]


def newest_yardstick(db: sqlite3.Connection) -> str:
    """Returns the yardstick of the evaluation that was recorded last; "" without evaluations."""
    row = db.execute("SELECT worker FROM evaluations ORDER BY rowid DESC LIMIT 1").fetchone()
    return evaluation_set_name(row[0]) if row else ""


def first_comparable(db: sqlite3.Connection) -> int:
    """Returns the first version whose evaluation can be compared with the newest evaluation."""
    yardstick = newest_yardstick(db)
    if not is_mean(yardstick):
        return 0
    others = "SELECT COALESCE(MAX(version), -1) FROM evaluations WHERE worker != ?"
    return int(db.execute(others, (yardstick,)).fetchone()[0]) + 1


def delete_means(db: sqlite3.Connection) -> None:
    """Delete the means over sites, so that no curve mixes them with an evaluator's results."""
    db.execute("DELETE FROM evaluations WHERE worker GLOB ?", (f"{MEAN}*",))
