"""Keeps a copy of the run folder on a host that does not lead. The leader's changes arrive in the
broker's log, and this module applies them.
"""

import json
import os
import re
import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path, PurePath

from fluffle.aggregator.ledger.checksum import break_seal, hash_of, seal
from fluffle.aggregator.ledger.disk import explain_folder_errors, explain_write_errors, make_folder
from fluffle.aggregator.ledger.reader import LEDGER
from fluffle.aggregator.ledger.schema import META
from fluffle.aggregator.ledger.weights_store import SUFFIX, WEIGHTS
from fluffle.aggregator.replication.log_entry import LogEntry, LogPosition
from fluffle.base.durable_files import make_folders, sync_file, sync_folder
from fluffle.base.sqlite_journal_mode import journal_mode
from fluffle.broker import Envelope
from fluffle.schemas import UserError

#: The key in ``meta`` for the folder's position in the log.
POSITION = "log"
#: The folder for files whose entry has not arrived yet.
INCOMING = "incoming"
_NAME = re.compile(r"[\w.-]+")
#: The only actions that SQL statements from the log may take. So these statements cannot open files
#: or change settings.
_ALLOWED = {
    sqlite3.SQLITE_INSERT,
    sqlite3.SQLITE_UPDATE,
    sqlite3.SQLITE_DELETE,
    sqlite3.SQLITE_SELECT,
    sqlite3.SQLITE_READ,
    sqlite3.SQLITE_FUNCTION,
    sqlite3.SQLITE_TRANSACTION,
    sqlite3.SQLITE_CREATE_TABLE,
    sqlite3.SQLITE_CREATE_INDEX,
    sqlite3.SQLITE_ALTER_TABLE,
    sqlite3.SQLITE_REINDEX,
}


def position_of(db: sqlite3.Connection) -> LogPosition | None:
    """Returns how far this ledger has followed its log: the place of the last entry whose changes
    it contains. Returns None if the ledger does not follow a log.
    """
    row = db.execute("SELECT value FROM meta WHERE key = ?", (POSITION,)).fetchone()
    return LogPosition(*json.loads(row[0])) if row else None


def is_over(db: sqlite3.Connection) -> bool:
    """Returns whether the ledger's run has ended."""
    row = db.execute("SELECT value FROM meta WHERE key = 'status'").fetchone()
    return row is not None and row[0] != "running"


def set_position(db: sqlite3.Connection, position: LogPosition) -> None:
    """Store the position up to which this ledger has all changes. Call this function in the
    transaction that makes the changes of the entry.
    """
    db.execute("INSERT OR REPLACE INTO meta VALUES (?, ?)", (POSITION, json.dumps(position)))


class FolderMirror:
    """Applies the leader's changes to the run folder on this host. Only one thread may use this
    object.
    Raises: UserError, for example if the disk is full.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._weights = folder / WEIGHTS
        self._incoming = folder / INCOMING
        with explain_folder_errors(folder):
            for one in (self._weights, self._incoming):
                make_folders(one)
        make_folder(folder)
        self._clear()
        ledger = folder / LEDGER
        with explain_write_errors(self._folder):
            break_seal(ledger)
            #: The ledger of this host.
            self.db = sqlite3.connect(
                ledger, isolation_level=None, timeout=60, check_same_thread=False
            )
            self.db.execute(journal_mode(folder))
            self.db.execute("PRAGMA fullfsync = ON")  # macOS: also flush the disk's cache
            self.db.execute(META)

    def put(self, part: Envelope) -> None:
        """Store a part of a file. The entry that names the file arrives later."""
        name = str(part.headers["file"])
        if not _NAME.fullmatch(name) or (self._weights / name).exists():
            return
        with explain_write_errors(self._folder):
            file = os.open(self._incoming / name, os.O_WRONLY | os.O_CREAT, 0o644)
            try:
                os.pwrite(file, part.body, int(part.headers["start"]))
            finally:
                os.close(file)

    def apply(self, entry: LogEntry, position: LogPosition) -> None:
        """Apply the next entry of the log to the folder."""
        self._take([name for name in entry.files if name != entry.database])
        with explain_write_errors(self._folder):
            self.db.execute("BEGIN IMMEDIATE")
            try:
                self.db.set_authorizer(_authorise_sql)
                for sql, times in entry.statements:
                    for parameters in times:
                        self.db.execute(sql, parameters)
                self.db.set_authorizer(None)
                set_position(self.db, position)
                self.db.execute("COMMIT")
            finally:
                self.db.set_authorizer(None)
                if self.db.in_transaction:
                    self.db.execute("ROLLBACK")
        for name in entry.gone:
            (self._weights / PurePath(name).name).unlink(missing_ok=True)
        self._clear()

    def replace(self, entry: LogEntry, position: LogPosition) -> None:
        """Replace the folder's contents with the complete copy in this entry.

        The ledger is replaced last, in one transaction. Until this transaction is committed, the
        ledger still has its old position in the log. So after a crash, the copy can be applied
        again.
        """
        run = self.db.execute("SELECT 1 FROM meta WHERE key = 'run_id'").fetchone()
        if run and position_of(self.db) is None:
            raise UserError(
                f"there are two runs of this name: the run in {self._folder}, which continued "
                "without --replicate, and the run in the broker's log. To continue the run in the "
                "log, choose an --out whose folder is empty. To continue the run in the folder, "
                "delete the log's queue."
            )
        weights = [name for name in entry.files if name != entry.database]
        self._take(weights)
        for path in self._weights.iterdir():
            if path.name not in weights:
                path.unlink()
        copy = self._incoming / entry.database
        _check(copy)
        with (
            explain_write_errors(self._folder),
            closing(sqlite3.connect(copy, isolation_level=None)) as there,
        ):
            set_position(there, position)
            there.backup(self.db)
        self._clear()

    @contextmanager
    def copied(self) -> Iterator[dict[str, Path]]:
        """Returns the files that a complete copy of the folder needs, as a dict from file name to
        path. The first file is the ledger.
        """
        made = self._incoming / "copy"
        try:
            with explain_write_errors(self._folder), closing(sqlite3.connect(made)) as copy:
                self.db.backup(copy)
                copy.execute("PRAGMA journal_mode = DELETE")
            weights = {path.name: path for path in sorted(self._weights.glob(f"*{SUFFIX}"))}
            yield {f"ledger-{hash_of(made)[:16]}": made, **weights}
        finally:
            made.unlink(missing_ok=True)

    def close(self) -> None:
        """Close the ledger and store its hash. Call this method once, after all other methods."""
        self.db.close()
        seal(self._folder / LEDGER)

    def _take(self, names: list[str]) -> None:
        """Move these received files to the folder with the weights, and make sure that they survive
        a loss of power.
        """
        for name in names:
            if not (self._weights / name).exists():
                path = self._incoming / name
                _check(path)
                with explain_write_errors(self._folder):
                    sync_file(path)
                    path.rename(self._weights / name)
        if names:
            sync_folder(self._weights)

    def _clear(self) -> None:
        """Delete the received files that no entry has named, because no later entry will name
        them.
        """
        for path in self._incoming.iterdir():
            path.unlink()


def _check(path: Path) -> None:
    """Check that a received file exists, and is the same as the file that was sent."""
    if not path.exists() or not path.name.removesuffix(SUFFIX).endswith(hash_of(path)[:16]):
        raise UserError(
            f"the copy of {path.name} that the broker sent is incomplete: empty the folder "
            f"{path.parent.parent}, and start the same command again"
        )


def _authorise_sql(action: int, first: str | None, _second: str | None, *_where: str | None) -> int:
    allowed = action in _ALLOWED or (action == sqlite3.SQLITE_PRAGMA and first == "user_version")
    return sqlite3.SQLITE_OK if allowed else sqlite3.SQLITE_DENY
