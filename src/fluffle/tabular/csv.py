"""Renders rows as CSV, in which a spreadsheet finds no formula."""

import csv
import io
from collections.abc import Mapping, Sequence
from typing import Any

from fluffle.tabular.rows import columns, to_scalar


def as_csv(rows: Sequence[Mapping[str, Any]]) -> str:
    """Returns the rows as the text of a CSV file. Lists and tables in a cell are JSON."""
    names = columns(rows)
    text = io.StringIO()
    writer = csv.writer(text, lineterminator="\n")
    writer.writerow(map(_escape_formula, names))
    writer.writerows([_escape_formula(to_scalar(row.get(name))) for name in names] for row in rows)
    return text.getvalue()


def _escape_formula(value: Any) -> Any:
    """Put an apostrophe before a text that a spreadsheet would run as a formula."""
    is_formula = isinstance(value, str) and value.startswith(("=", "+", "-", "@", "\t", "\r"))
    return f"'{value}" if is_formula else value
