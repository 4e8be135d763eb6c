"""Sums up the updates of each worker."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from fluffle.aggregator.ledger.reader import LedgerReader

#: The largest number of workers that are summed up. Their names come from messages.
_MAX_WORKERS = 10_000
_SUMS = """
WITH u AS (
    SELECT *, 1.0 * json_extract({facts}, '$.download_s') AS down_s,
        1.0 * json_extract({facts}, '$.upload_s') AS up_s
    FROM updates {join} WHERE updates.rowid > ? AND turn > 0)
SELECT u.worker, v.epoch, MAX(u.client GLOB '*[^0-9]*'), MAX(u.version), COUNT(*),
    TOTAL(u.train_s), TOTAL(u.slot_s),
    MIN(v.made_at - MIN(u.slot_s, v.elapsed_s)), MAX(MIN(b.made_at + u.train_s, v.made_at)),
    MAX(v.made_at),
    TOTAL(down_s), TOTAL(u.bytes_down * (down_s > 0)), MAX(u.bytes_down / down_s),
    TOTAL(up_s), TOTAL(u.bytes_up * (up_s > 0)), MAX(u.bytes_up / up_s),
    COUNT(COALESCE(down_s, up_s)),
    TOTAL(u.train_s * (u.base_version > 0)), TOTAL(u.slot_s * (u.base_version > 0))
FROM u LEFT JOIN versions v ON v.version = u.version
    LEFT JOIN versions b ON b.version = u.base_version GROUP BY 1, 2
"""
_WITH_FACTS = _SUMS.format(
    facts="CASE WHEN json_valid(facts) THEN facts END",
    join="LEFT JOIN optional_facts USING (update_id)",
)
_WITHOUT_FACTS = _SUMS.format(facts="NULL", join="")


class Transfers(NamedTuple):
    """The measured transfers in one direction."""

    seconds: float = 0.0
    bytes: float = 0.0
    #: The speed of the fastest one, in bytes a second.
    fastest: float = 0.0

    def plus(self, seconds: float, size: float, fastest: float | None) -> Transfers:
        """Returns these transfers together with further ones."""
        return Transfers(self.seconds + seconds, self.bytes + size, max(self.fastest, fastest or 0))


class Activity(NamedTuple):
    """What counted updates tell about a worker's presence, in seconds since 1970."""

    #: About when its first turn began.
    began_at: float
    #: Its last training cannot have ended before this time.
    trained_at: float
    #: When the version with its last update was made.
    made_at: float


@dataclass
class WorkerTotals:
    """The work of one worker: its updates, and how long it trained."""

    updates: int = 0
    train_s: float = 0.0
    #: The newest version that contains an update of this worker, and when this version was made.
    version: int | None = None
    made_at: float | None = None
    slot_s: float = 0.0
    #: ``train_s`` and ``slot_s`` without the trainings of version 0, which waited for the start.
    later_train_s: float = 0.0
    later_slot_s: float = 0.0
    is_site: bool = False
    #: Whether its updates report the times of transfers. Those of earlier releases do not.
    has_times: bool = False
    down: Transfers = field(default_factory=Transfers)
    up: Transfers = field(default_factory=Transfers)
    by_epoch: dict[int, Activity] = field(default_factory=dict)


def add_work(
    ledger: LedgerReader, known: Mapping[str, WorkerTotals], after_row: int = 0
) -> dict[str, WorkerTotals]:
    """Returns the totals by worker. known: the totals up to this row of the table ``updates``."""
    found = dict(known)
    rows = ledger.query(_WITH_FACTS if ledger.has_optional_facts() else _WITHOUT_FACTS, after_row)
    for name, epoch, is_site, version, updates, train_s, slot_s, *rest in rows:
        if name not in found and len(found) >= _MAX_WORKERS:
            continue
        one = found[name] = replace(found.get(name) or WorkerTotals(is_site=bool(is_site)))
        began_at, trained_at, made_at = rest[:3]
        one.updates += updates
        one.train_s += train_s
        one.slot_s += slot_s
        one.down, one.up = one.down.plus(*rest[3:6]), one.up.plus(*rest[6:9])
        one.has_times |= rest[9] > 0
        one.later_train_s += rest[10]
        one.later_slot_s += rest[11]
        if epoch is not None:
            one.version, one.made_at = version, made_at
            began_at = one.by_epoch[epoch].began_at if epoch in one.by_epoch else began_at
            one.by_epoch = one.by_epoch | {epoch: Activity(began_at, trained_at or 0.0, made_at)}
    return found
