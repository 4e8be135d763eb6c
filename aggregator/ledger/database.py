"""Opens the ledger's database for writing. Each transaction checks the leader's epoch.

If another leader has begun a new epoch, all transactions of the old leader fail (``StaleLeader``).
"""

import logging
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from fluffle.aggregator.ledger.change_capture import RecordingConnection, Replicator
from fluffle.aggregator.ledger.checksum import break_seal, seal
from fluffle.aggregator.ledger.disk import folder_deleted_error, make_folder, write_error
from fluffle.aggregator.ledger.leader_file import LeaderFile
from fluffle.aggregator.ledger.orphan_files import refuse_without_run
from fluffle.aggregator.ledger.reader import LEDGER, DamagedLedger, LedgerReader, is_damage
from fluffle.aggregator.ledger.schema import migrate, schema_of
from fluffle.aggregator.ledger.weights_store import StaleLeader
from fluffle.base.sqlite_journal_mode import journal_mode
from fluffle.schemas import UserError

_log = logging.getLogger(__name__)

#: How many seconds to wait for another process that locks the ledger. Transactions take
#: milliseconds, so a process that locks the ledger for longer has stopped.
_LOCKED_S = 10.0


class Database(LedgerReader):
    """The database of one run, open for writing."""

    _closed = False
    #: From the start of this process's epoch on.
    _leader_file: LeaderFile | None = None

    def __init__(
        self,
        folder: Path,
        durable: bool = True,
        on_locked: Callable[[], None] | None = None,
        replica: Replicator | None = None,
    ) -> None:
        """durable: If False, records survive the end of the process, but not a loss of power.
        on_locked: Called repeatedly while another process has the ledger locked, for example a
            process that was stopped in a transaction. To end the waiting, this function must raise
            an error. Without this function, the ledger raises the error itself.
        replica: Copies every change to other hosts before it is committed here.
        """
        self.folder = folder
        self.epoch = 0
        #: Whether records must survive a loss of power. False for a simulation, which resumes
        #: from its checkpoint.
        self.durable = durable
        self._on_locked = on_locked
        self._replica = replica
        make_folder(folder)
        if not (folder / LEDGER).exists():
            refuse_without_run(folder)
        self._refuse_damage()
        try:
            kind = sqlite3.Connection if replica is None else RecordingConnection
            self._db = sqlite3.connect(
                folder / LEDGER,
                isolation_level=None,
                timeout=_LOCKED_S,
                factory=kind,
                check_same_thread=False,  # the threads of a Flower server take turns
            )
            make_folder(folder)  # among the user's own files, a new ledger itself becomes private
            schema_of(self._db, folder / LEDGER)
            self._db.execute(journal_mode(folder))
            self._db.execute(f"PRAGMA synchronous = {'FULL' if durable else 'OFF'}")
            self._db.execute("PRAGMA fullfsync = ON")  # macOS: also flush the disk's cache
            with self._transaction(check=False):
                migrate(self._db, folder / LEDGER)
        except sqlite3.DatabaseError as error:
            if isinstance(error, sqlite3.OperationalError):
                raise write_error(folder, error) from error
            raise UserError(f"{folder / LEDGER} is not a ledger: {error}") from error

    def close(self) -> None:
        """Close the ledger and store its hash. A second call does no harm."""
        super().close()
        if not self._closed:
            self._closed = True
            seal(self.folder / LEDGER, self.durable)
        if self._leader_file is not None:
            self._leader_file.close()

    def _refuse_damage(self) -> None:
        """Refuse a damaged ledger, because SQLite would silently drop records or use wrong
        records.
        """
        ledger = self.folder / LEDGER
        try:
            log = break_seal(ledger, self.durable)
        except OSError as error:
            raise UserError(f"cannot open {error.filename}: {error.strerror}") from error
        if log.torn:
            _log.warning(
                "the last record in %s is incomplete, probably because this machine lost power. "
                "The record was ignored. The broker will deliver the updates in this record again.",
                ledger,
            )

    def check_there(self) -> None:
        """Check that nobody has deleted the ledger.

        SQLite would continue to write to the deleted file.
        """
        if not (self.folder / LEDGER).exists():
            raise folder_deleted_error(self.folder)

    def check_lead(self) -> None:
        """Check that this aggregator still leads the run. Raises: StaleLeader if another
        aggregator has begun an epoch.
        """
        # Read only one row, because every transaction calls this method.
        row = self._db.execute("SELECT value FROM meta WHERE key = 'epoch'").fetchone()
        if (begun := int(row[0])) != self.epoch:
            raise StaleLeader(f"the leader's epoch is {begun}, this aggregator's is {self.epoch}")
        if self._replica is not None:
            self._replica.check()

    def _set(self, **values: object) -> None:
        self._db.executemany(
            "INSERT OR REPLACE INTO meta VALUES (?, ?)", [(k, str(v)) for k, v in values.items()]
        )

    def _when_unlocked(self, statement: str) -> None:
        while True:
            try:
                self._db.execute(statement)
                return
            except sqlite3.OperationalError as error:
                if error.sqlite_errorcode != sqlite3.SQLITE_BUSY or self._on_locked is None:
                    raise
            self._on_locked()

    @contextmanager
    def _transaction(self, check: bool = True) -> Iterator[None]:
        try:
            self._when_unlocked("BEGIN IMMEDIATE")
            if check:
                self.check_lead()
            yield
            if isinstance(self._db, RecordingConnection) and self._replica is not None:
                self._replica.record(self._db)
            self._when_unlocked("COMMIT")  # with a rollback journal, it waits for readers
        except BaseException as error:
            if self._db.in_transaction:
                self._db.execute("ROLLBACK")
            if isinstance(error, sqlite3.OperationalError):
                raise write_error(self.folder, error) from error
            if isinstance(error, sqlite3.Error) and is_damage(error):
                raise DamagedLedger(self.folder / LEDGER, error) from error
            raise
