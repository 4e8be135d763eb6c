"""The tables of a ledger, and the migrations of ledgers from earlier releases.

The column ``disposition`` says what happened to an update: ``buffered`` (a partial checkpoint
stored it with the open buffer), ``counted`` (it is in a version), or ``unused`` (the run ended
before its buffer closed). Rejections are stored by the hash of the message, because a rejected
message may have the id of another update. ``position`` is an update's place in its buffer, in the
order of arrival. ``kept`` has the place of each archived update. The table ``cache`` lists the
files in which the strategy had stored each client's arrays at the last version.

``PRAGMA user_version`` is the number of ``MIGRATIONS`` that were applied to a ledger.
"""

import sqlite3
from pathlib import Path

from fluffle.schemas import UserError, format_versions

META = "CREATE TABLE IF NOT EXISTS meta (key TEXT PRIMARY KEY, value TEXT NOT NULL)"
#: The tables of the first ledgers, which have no schema version and may lack some tables.
_FIRST = f"""
{META};
CREATE TABLE IF NOT EXISTS versions (
    version INTEGER PRIMARY KEY, epoch INTEGER NOT NULL, closed_by TEXT NOT NULL,
    updates INTEGER NOT NULL, weights_sha256 TEXT NOT NULL, file TEXT NOT NULL,
    made_at REAL NOT NULL, elapsed_s REAL NOT NULL);
CREATE TABLE IF NOT EXISTS updates (
    update_id TEXT PRIMARY KEY, disposition TEXT NOT NULL, version INTEGER, position INTEGER,
    client TEXT NOT NULL, turn INTEGER NOT NULL, base_version INTEGER NOT NULL,
    staleness INTEGER NOT NULL, examples INTEGER NOT NULL, worker TEXT NOT NULL,
    metrics TEXT NOT NULL, train_s REAL NOT NULL, slot_s REAL NOT NULL,
    bytes_up INTEGER NOT NULL, bytes_down INTEGER NOT NULL);
CREATE INDEX IF NOT EXISTS updates_by_version ON updates (version);
CREATE TABLE IF NOT EXISTS kept (
    update_id TEXT PRIMARY KEY, segment TEXT NOT NULL, start INTEGER NOT NULL,
    bytes INTEGER NOT NULL, sha256 TEXT NOT NULL);
CREATE TABLE IF NOT EXISTS cache (entry TEXT PRIMARY KEY, file TEXT NOT NULL);
CREATE TABLE IF NOT EXISTS waiting (update_id TEXT PRIMARY KEY, body BLOB NOT NULL);
CREATE TABLE IF NOT EXISTS rejections (
    message_sha256 TEXT PRIMARY KEY, message_id TEXT NOT NULL, reason TEXT NOT NULL,
    times INTEGER NOT NULL, at REAL NOT NULL);
CREATE INDEX IF NOT EXISTS rejections_by_id ON rejections (message_id);
CREATE TABLE IF NOT EXISTS failures (
    assignment_id TEXT PRIMARY KEY, client TEXT NOT NULL, worker TEXT NOT NULL,
    reason TEXT NOT NULL, at REAL NOT NULL);
CREATE TABLE IF NOT EXISTS dropouts (
    assignment_id TEXT PRIMARY KEY, client TEXT NOT NULL, at REAL NOT NULL);
CREATE TABLE IF NOT EXISTS evaluations (
    version INTEGER NOT NULL, worker TEXT NOT NULL, metrics TEXT NOT NULL,
    examples INTEGER NOT NULL, seconds REAL NOT NULL, elapsed_s REAL NOT NULL,
    PRIMARY KEY (version, worker))
"""

#: ``failures.times``: how many failures this table row stands for, because failures beyond a limit
#: share a row. ``updates.norms``: the length of each group of tensors.
_TIMES_AND_NORMS = """
ALTER TABLE failures ADD COLUMN times INTEGER NOT NULL DEFAULT 1;
CREATE INDEX failures_by_client ON failures (client);
ALTER TABLE updates ADD COLUMN norms TEXT NOT NULL DEFAULT '{}'
"""

#: The sender of a rejected message, if the broker confirms it.
_SENDERS = """
ALTER TABLE rejections ADD COLUMN sender TEXT NOT NULL DEFAULT ''
"""

#: Traffic of messages without a row in ``updates``, because they were rejected, repeated, or lost
#: on a simulated device. ``version`` is the newest version at that time.
_TRAFFIC = """
CREATE TABLE traffic (
    version INTEGER NOT NULL, disposition TEXT NOT NULL, messages INTEGER NOT NULL,
    bytes_up INTEGER NOT NULL, bytes_down INTEGER NOT NULL, PRIMARY KEY (version, disposition))
"""

#: Evaluations that the strategy receives. Only the first evaluation of a version is included, and
#: only if the version is newer than all earlier evaluated versions. ``told_for`` is the next
#: version that the strategy made after it had received the evaluation. ``told_for`` is NULL if the
#: strategy has not received the evaluation yet.
_HEARD = """
CREATE TABLE heard (version INTEGER PRIMARY KEY, metrics TEXT NOT NULL, told_for INTEGER)
"""

#: The migrations, in order. Never change an existing migration. To change the tables, append a
#: migration and raise the number in ``fluffle.schemas.format_versions``.
MIGRATIONS = (_FIRST, _TIMES_AND_NORMS, _SENDERS, _TRAFFIC, _HEARD)
SCHEMA = format_versions.LEDGER


def schema_of(db: sqlite3.Connection, file: Path) -> int:
    """Returns the version of the ledger's format, which is the number of its migrations. Raises:
    UserError if a newer release of Fluffle wrote the ledger.
    """
    (schema,) = db.execute("PRAGMA user_version").fetchone()
    if schema > SCHEMA:
        raise UserError(
            f"{file} was written by a newer version of Fluffle (ledger schema {schema}; this "
            f"version supports {SCHEMA}): use that version, or a newer version"
        )
    return int(schema)


def migrate(db: sqlite3.Connection, file: Path) -> None:
    """Convert the ledger to the newest format, in the open transaction."""
    for migration in MIGRATIONS[schema_of(db, file) :]:
        for statement in migration.split(";"):
            db.execute(statement)
    db.execute(f"PRAGMA user_version = {SCHEMA}")


def has_table(db: sqlite3.Connection, name: str) -> bool:
    """Returns whether an optional table exists. Such a table is created with its first row, and is
    no part of the ledger's format, so that earlier releases can still read and continue the run.
    """
    return bool(db.execute("SELECT 1 FROM sqlite_master WHERE name = ?", (name,)).fetchone())
