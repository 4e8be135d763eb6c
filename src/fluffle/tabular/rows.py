"""A table for programs: rows of unrounded values. The rows may have different columns."""

import json
from collections.abc import Iterable, Mapping
from typing import Any

#: One row of a table: its values by column.
Row = dict[str, Any]


def columns(rows: Iterable[Mapping[str, Any]]) -> list[str]:
    """Returns the names of all columns that appear in these rows, in order of appearance."""
    return list(dict.fromkeys(name for row in rows for name in row))


def to_scalar(value: Any) -> Any:
    """Returns a list or a table as JSON, and any other value as it is."""
    return json.dumps(value) if isinstance(value, list | dict) else value
