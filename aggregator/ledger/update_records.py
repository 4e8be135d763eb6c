"""Reads and writes the records of aggregated updates.

The table ``updates`` has a column for each required fact (``schemas.wire.update_facts``). The table
``optional_facts`` has the other facts as JSON.
"""

import json
import sqlite3
from collections.abc import Mapping, Sequence
from operator import attrgetter
from typing import Any

from fluffle.aggregator.coordinator.effects import UpdateRecord
from fluffle.aggregator.ledger.schema import has_table
from fluffle.schemas.wire import update_facts

_FIELDS = [name for name in UpdateRecord.model_fields if name not in update_facts.OPTIONAL]
#: The column of each field in the table ``updates``.
COLUMNS = {name: name for name in _FIELDS} | {"received_bytes": "bytes_down"}
#: Fields that are kept as JSON.
_JSON = ("metrics", "norms")
_fields = attrgetter(*COLUMNS)

#: After a restart, admission compares the columns, and the dispatcher knows the workers' links.
_NEEDED = ("columns", "download_s", "upload_s")
_OPTIONAL_TABLE = (
    "CREATE TABLE IF NOT EXISTS optional_facts (update_id TEXT PRIMARY KEY, facts TEXT NOT NULL)"
)


def insert_records(
    db: sqlite3.Connection, records: Sequence[UpdateRecord], position: int, sizes: Mapping[str, int]
) -> None:
    """Record updates that are in the open buffer. position: the place of the first of these updates
    in the buffer.

    sizes: the size of each update's message in bytes, by update id.
    """
    columns = [*COLUMNS.values(), "position", "bytes_up"]
    db.executemany(
        f"INSERT INTO updates (disposition, {', '.join(columns)})"
        f" VALUES ('buffered', {', '.join('?' * len(columns))})",
        (
            (*_values(record), position + i, sizes.get(record.update_id, 0))
            for i, record in enumerate(records)
        ),
    )
    rows = [
        (record.update_id, update_facts.to_json(optional))
        for record in records
        if (optional := record.optional_facts())
    ]
    if rows:
        db.execute(_OPTIONAL_TABLE)
        db.executemany("INSERT OR REPLACE INTO optional_facts VALUES (?, ?)", rows)


def optional_facts(db: sqlite3.Connection) -> dict[str, dict[str, Any]]:
    """Returns the optional facts of the updates that have some, by update id."""
    if not has_table(db, "optional_facts"):
        return {}
    rows = db.execute("SELECT update_id, facts FROM optional_facts")
    return {update_id: update_facts.from_json(text) for update_id, text in rows}


def buffered_records(db: sqlite3.Connection) -> list[UpdateRecord]:
    """Returns the updates in the open buffer, in the order of arrival."""
    return _select(db, "disposition = 'buffered' ORDER BY position")


def version_records(db: sqlite3.Connection, version: int) -> list[UpdateRecord]:
    """Returns the updates of one version, in the order of arrival."""
    where = "disposition = 'counted' AND version = ? AND turn > 0 ORDER BY position"
    return _select(db, where, version)


def first_records(db: sqlite3.Connection, clients: int) -> list[UpdateRecord]:
    """Returns the first update of each of the first clients. Clients of one version are in the
    order of their numbers.
    """
    firsts = "SELECT MIN(rowid) FROM updates WHERE version > 0 GROUP BY client"
    order = "ORDER BY version, LENGTH(client), client LIMIT ?"
    return _select(db, f"rowid IN ({firsts}) {order}", clients)


def delete_buffered(db: sqlite3.Connection) -> None:
    """Delete the records of the open buffer."""
    buffered = "SELECT update_id FROM updates WHERE disposition = 'buffered'"
    db.execute(_OPTIONAL_TABLE)
    for table in ("optional_facts", "kept", "updates"):
        db.execute(f"DELETE FROM {table} WHERE update_id IN ({buffered})")


def _select(db: sqlite3.Connection, where: str, *parameters: object) -> list[UpdateRecord]:
    """Of the optional facts, the records have only those in ``_NEEDED``."""
    facts = "NULL"
    if has_table(db, "optional_facts"):
        facts = "(SELECT facts FROM optional_facts WHERE update_id = updates.update_id)"
    query = f"SELECT {', '.join(COLUMNS.values())}, {facts} FROM updates WHERE {where}"
    records = []
    for *row, told in db.execute(query, parameters).fetchall():
        values: dict[str, Any] = dict.fromkeys(update_facts.OPTIONAL)
        values |= zip(COLUMNS, row, strict=True)
        values |= {name: json.loads(values[name]) for name in _JSON}
        optional = update_facts.from_json(told)
        values |= {name: optional.get(name) for name in _NEEDED}
        records.append(UpdateRecord.unchecked(values))
    return records


def _values(record: UpdateRecord) -> list[Any]:
    """Returns the update's values, in the order of ``COLUMNS``."""
    return [json.dumps(v) if type(v) is dict else v for v in _fields(record)]
