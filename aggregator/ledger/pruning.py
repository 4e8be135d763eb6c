"""Deletes the old rows of an endless run, so that its ledger stops growing.

A version stays or goes whole, with its updates and results. So all that stays can be verified. Of
the old versions, these stay: those for a rollback, the best one, those that sites use, and each
site's first and last.

The totals of updates, bytes, rejections and failures stay right. No epsilon depends on the deleted
rows, because a run that has one cannot be endless.
"""

import sqlite3
from collections import Counter

from fluffle.aggregator.ledger.reader import PRUNED, LedgerReader, Pruned
from fluffle.aggregator.ledger.rollback_versions import log_spaced_versions
from fluffle.aggregator.ledger.schema import has_table

#: The ledger has all rows of at least so many versions, and so many rejections and failures.
KEPT = 1000

_ADD_TRAFFIC = (
    "INSERT INTO traffic {} ON CONFLICT DO UPDATE SET messages = messages + excluded.messages,"
    " bytes_up = bytes_up + excluded.bytes_up, bytes_down = bytes_down + excluded.bytes_down"
)
_BYTES = "TOTAL(bytes_up), TOTAL(bytes_down)"


def prune(ledger: LedgerReader, db: sqlite3.Connection, newest: int, keep: int) -> Pruned | None:
    """Delete old rows in the open transaction, if enough have gathered. Returns what the ledger
    must then store. keep: ``aggregation.keep_versions``.
    """
    before = ledger.pruned
    until = newest - max(KEPT, keep)
    if until < before.until + KEPT // 10:
        return None
    staying = ", ".join(map(str, sorted(_staying(ledger, newest))))
    old = f"version < {until} AND version NOT IN ({staying})"
    states = ledger.client_states(with_buffer=False, before=until)
    updates = db.execute(f"SELECT client, COUNT(*) FROM updates WHERE {old} GROUP BY 1")
    counts = Counter(before.updates) + Counter(dict(updates))
    for sums in (
        f"SELECT 0, '{PRUNED}', COUNT(*), {_BYTES} FROM updates WHERE {old}",
        f"SELECT 0, disposition, TOTAL(messages), {_BYTES} FROM traffic WHERE {old} GROUP BY 2",
    ):
        db.execute(_ADD_TRAFFIC.format(sums))
    if ledger.has_optional_facts():
        ids = f"SELECT update_id FROM updates WHERE {old}"
        db.execute(f"DELETE FROM optional_facts WHERE update_id IN ({ids})")
    for table in ("updates", "traffic", "evaluations", "site_results", "site_bins", "versions"):
        if has_table(db, table):
            db.execute(f"DELETE FROM {table} WHERE {old}")
    db.execute("DELETE FROM heard WHERE told_for < ?", (until,))
    _merge_old_rows(db, "rejections", "reason, sender")
    _merge_old_rows(db, "failures", "client")
    return Pruned(until=until, updates=counts, states=states)


def _staying(ledger: LedgerReader, newest: int) -> set[int]:
    versions = {*log_spaced_versions(newest), *ledger.versions_in_use()}
    spans = "SELECT MIN(version), MAX(version) FROM updates WHERE version > 0 GROUP BY client"
    for first, last in ledger.query(spans):
        versions |= {first - 1, first, last}
    if ledger.has_site_results():
        newest_results = ledger.query("SELECT MAX(version) FROM site_results GROUP BY site")
        versions |= {version for (version,) in newest_results}
    return versions | ({best[0]} if (best := ledger.best()) else set())


def _merge_old_rows(db: sqlite3.Connection, table: str, kind: str) -> None:
    """Leave one old row of each kind, whose ``times`` has all the others."""
    old = f"rowid <= (SELECT rowid FROM {table} ORDER BY rowid DESC LIMIT 1 OFFSET {KEPT})"
    merged = db.execute(f"SELECT SUM(times), MAX(rowid) FROM {table} WHERE {old} GROUP BY {kind}")
    db.executemany(f"UPDATE {table} SET times = ? WHERE rowid = ?", merged.fetchall())
    lasts = f"SELECT MAX(rowid) FROM {table} WHERE {old} GROUP BY {kind}"
    db.execute(f"DELETE FROM {table} WHERE {old} AND rowid NOT IN ({lasts})")
