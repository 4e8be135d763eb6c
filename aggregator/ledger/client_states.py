"""Stores the states that pooled clients have sent with their updates
(``schemas.weights.client_states``).

Each state is a file among the weights, so it has a hash, is replicated, and is on disk before the
transaction that records its update. The table ``client_states`` names the files.
"""

import sqlite3
from collections.abc import Collection, Mapping

from fluffle.aggregator.ledger.schema import has_table

#: A client, and the name of one of its states.
StateKey = tuple[str, str]

_TABLE = (
    "CREATE TABLE IF NOT EXISTS client_states"
    " (client TEXT NOT NULL, name TEXT NOT NULL, file TEXT NOT NULL, PRIMARY KEY (client, name))"
)


def insert_states(db: sqlite3.Connection, files: Mapping[StateKey, str]) -> None:
    """Record the files of these states."""
    if files:
        db.execute(_TABLE)
        rows = [(*key, file) for key, file in files.items()]
        db.executemany("INSERT OR REPLACE INTO client_states VALUES (?, ?, ?)", rows)


def delete_other_states(db: sqlite3.Connection, needed: Collection[StateKey]) -> None:
    """Forget all states but these."""
    if others := [key for key in state_files(db) if key not in needed]:
        db.executemany("DELETE FROM client_states WHERE client = ? AND name = ?", others)


def state_files(db: sqlite3.Connection) -> dict[StateKey, str]:
    """Returns the files of all recorded states."""
    if not has_table(db, "client_states"):
        return {}
    rows = db.execute("SELECT client, name, file FROM client_states ORDER BY client, name")
    return {(client, name): file for client, name, file in rows}


def state_file(db: sqlite3.Connection, key: StateKey) -> str | None:
    """Returns the file of one state; None if it is not recorded."""
    if not has_table(db, "client_states"):
        return None
    row = db.execute("SELECT file FROM client_states WHERE client = ? AND name = ?", key).fetchone()
    return row[0] if row else None
