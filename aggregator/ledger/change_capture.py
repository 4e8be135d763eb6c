"""Records a leader's changes to its run folder, so that other hosts can repeat them."""

import re
import sqlite3
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Protocol

from fluffle.aggregator.ledger.weights_store import WeightsStore
from fluffle.schemas import Tensors

_READS = re.compile(r"\s*(SELECT|BEGIN|COMMIT|ROLLBACK|PRAGMA \w+\s*$)", re.I)


class RecordingConnection(sqlite3.Connection):
    """A database connection that remembers the changes of the present transaction, so that they
    can be repeated on a copy.

    No statement uses the time, a random number or an unspecified order. So the same statements make
    the same changes on a copy of the database.
    """

    #: SQL statements, each with the parameters of all its executions.
    changes: list[tuple[str, list[Any]]]

    def execute(self, sql: str, parameters: Any = ()) -> sqlite3.Cursor:
        """Like ``sqlite3.Connection.execute``, but remembers the change."""
        cursor = super().execute(sql, parameters)
        if sql.startswith("BEGIN"):
            self.changes = []
        elif not _READS.match(sql) and self.in_transaction:
            self.changes.append((sql, [parameters]))
        return cursor

    def executemany(self, sql: str, parameters: Iterable[Any]) -> sqlite3.Cursor:
        """Like ``sqlite3.Connection.executemany``, but remembers the changes."""
        times = list(parameters)
        if times:
            self.changes.append((sql, times))
        return super().executemany(sql, times)


class WatchedStore(WeightsStore):
    """A store of weights files that remembers which files were written and deleted since the
    last transaction.
    """

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self.written: dict[str, Path] = {}
        self.discarded: list[str] = []

    def write(self, kind: str, version: int, epoch: int, tensors: Tensors) -> str:
        """Write weights to a new file, as ``WeightsStore`` does, and remember its name."""
        name = super().write(kind, version, epoch, tensors)
        self.written[name] = self.folder / name
        return name

    def discard(self, name: str) -> None:
        """Delete a file, as ``WeightsStore`` does, and remember its name."""
        super().discard(name)
        self.written.pop(name, None)
        self.discarded.append(name)


class Replicator(Protocol):
    """Copies a ledger's changes to other hosts."""

    store: WatchedStore

    def check(self) -> None:
        """Check that this host still leads the run. Raises: StaleLeader."""
        ...

    def record(self, db: RecordingConnection) -> None:
        """Send the changes of this transaction to the other hosts. The ledger calls this method
        before COMMIT, and commits only after the method has returned.

        Raises: StaleLeader.
        """
        ...
