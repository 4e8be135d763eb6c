"""Reads and writes aggregated updates in the ledger's table ``updates``."""

from __future__ import annotations

import json
import sqlite3
from collections.abc import Mapping, Sequence
from dataclasses import fields
from operator import attrgetter
from typing import Any

from fluffle.aggregator.coordinator.effects import UpdateRecord

#: The column of each field of ``UpdateRecord``, an aggregated update.
COLUMNS = {f.name: f.name for f in fields(UpdateRecord)} | {"received_bytes": "bytes_down"}
#: Fields that are kept as JSON.
_JSON = ("metrics", "norms")
_fields = attrgetter(*COLUMNS)


def insert_folds(
    db: sqlite3.Connection, folds: Sequence[UpdateRecord], position: int, sizes: Mapping[str, int]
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
            (*_values(fold), position + i, sizes.get(fold.update_id, 0))
            for i, fold in enumerate(folds)
        ),
    )


def buffered_folds(db: sqlite3.Connection) -> list[UpdateRecord]:
    """Returns the updates in the open buffer, in the order of arrival."""
    return _select(db, "disposition = 'buffered' ORDER BY position")


def version_folds(db: sqlite3.Connection, version: int) -> list[UpdateRecord]:
    """Returns the updates of one version, in the order of arrival."""
    where = "disposition = 'counted' AND version = ? AND turn > 0 ORDER BY position"
    return _select(db, where, version)


def _select(db: sqlite3.Connection, where: str, *parameters: object) -> list[UpdateRecord]:
    columns = ", ".join(COLUMNS.values())
    rows = db.execute(f"SELECT {columns} FROM updates WHERE {where}", parameters)
    found = [dict(zip(COLUMNS, row, strict=True)) for row in rows]
    return [
        UpdateRecord(**values | {name: json.loads(values[name]) for name in _JSON})
        for values in found
    ]


def _values(fold: UpdateRecord) -> list[Any]:
    """Returns the update's values, in the order of ``COLUMNS``."""
    return [json.dumps(v) if type(v) is dict else v for v in _fields(fold)]
