"""Makes one table from rows with different columns, for CSV files and DataFrames."""

from __future__ import annotations

import csv
import io
import json
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

#: One row of a table: its values by column.
Row = dict[str, Any]


def columns(rows: Iterable[Mapping[str, Any]]) -> list[str]:
    """Returns the names of all columns that appear in these rows, in order of appearance."""
    return list(dict.fromkeys(name for row in rows for name in row))


def no_formula(value: Any) -> Any:
    """Put an apostrophe before a text that a spreadsheet would run as a formula."""
    is_formula = isinstance(value, str) and value.startswith(("=", "+", "-", "@", "\t", "\r"))
    return f"'{value}" if is_formula else value


def as_csv(rows: Sequence[Mapping[str, Any]]) -> str:
    """Returns the rows as the text of a CSV file. Lists and tables in a cell are JSON."""
    names = columns(rows)
    text = io.StringIO()
    writer = csv.writer(text, lineterminator="\n")
    writer.writerow(map(no_formula, names))
    writer.writerows([no_formula(of_one_type(row.get(name))) for name in names] for row in rows)
    return text.getvalue()


def of_one_type(value: Any) -> Any:
    """Returns a list or a table as JSON, and any other value as it is."""
    return json.dumps(value) if isinstance(value, list | dict) else value
