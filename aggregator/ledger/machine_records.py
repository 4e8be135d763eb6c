"""Reads and writes when pooled workers were present, and the failures that were their own.

Both tables are optional, and no version depends on them. Times are in seconds since 1970, because a
machine is also paid for while the run's clock stands still.
"""

import sqlite3
from collections.abc import Collection
from dataclasses import astuple, dataclass
from enum import IntEnum

from fluffle.aggregator.ledger.schema import has_table

_STAYS = (
    "CREATE TABLE IF NOT EXISTS worker_stays (worker TEXT NOT NULL, epoch INTEGER NOT NULL,"
    " began_at REAL NOT NULL, heard_at REAL NOT NULL, has_left INTEGER NOT NULL,"
    " slots INTEGER NOT NULL, device TEXT NOT NULL, PRIMARY KEY (worker, epoch, began_at))"
)
_FAULTS = (
    "CREATE TABLE IF NOT EXISTS worker_faults (worker TEXT PRIMARY KEY, times INTEGER NOT NULL,"
    " client TEXT NOT NULL, reason TEXT NOT NULL)"
)


class End(IntEnum):
    """How a stay has ended. It is stored in the column ``has_left``."""

    #: Its leader has not seen it end.
    OPEN = 0
    LEFT = 1
    #: The worker has vanished without a goodbye.
    LOST = 2


@dataclass(slots=True)
class Stay:
    """The time from when one leader first heard a worker to when it last heard it."""

    worker: str
    epoch: int
    began_at: float
    heard_at: float
    end: End = End.OPEN
    slots: int = 1
    device: str = ""


@dataclass(slots=True)
class Faults:
    """A worker's own failures, such as crashes, and the last of them."""

    worker: str
    times: int = 0
    client: str = ""
    reason: str = ""


def write_workers(
    db: sqlite3.Connection, stays: Collection[Stay], faults: Collection[Faults]
) -> None:
    """Record these rows. They replace their earlier states."""
    if stays:
        db.execute(_STAYS)
        insert = "INSERT OR REPLACE INTO worker_stays VALUES (?, ?, ?, ?, ?, ?, ?)"
        db.executemany(insert, map(astuple, stays))
    if faults:
        db.execute(_FAULTS)
        insert = "INSERT OR REPLACE INTO worker_faults VALUES (?, ?, ?, ?)"
        db.executemany(insert, map(astuple, faults))


def read_stays(db: sqlite3.Connection) -> list[Stay]:
    """Returns all stays, the earliest first."""
    if not has_table(db, "worker_stays"):
        return []
    rows = db.execute("SELECT * FROM worker_stays ORDER BY began_at")
    return [
        Stay(worker, epoch, began, heard, End(end), *rest)
        for worker, epoch, began, heard, end, *rest in rows
    ]


def read_faults(db: sqlite3.Connection) -> dict[str, Faults]:
    """Returns the faults by worker."""
    if not has_table(db, "worker_faults"):
        return {}
    return {row[0]: Faults(*row) for row in db.execute("SELECT * FROM worker_faults")}
