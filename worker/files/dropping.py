"""Words the argument ``drop_rows_with`` for messages, so that a user can paste it."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from fluffle.worker.data.raw_table import Rule
from fluffle.worker.files.sheets import ColumnRequest


def to_drop(wanted: ColumnRequest, rules: Collection[Rule], column: str, cell: str) -> str:
    """Returns the argument that also leaves out the rows with this cell in this column. If a
    feature may have empty cells, the argument names the column, so that the other rows stay.
    """
    given = wanted.drop_rows_with
    if not isinstance(given, Mapping):
        if not any(rule.takes_gaps for rule in rules):
            return f"drop_rows_with={[*given, cell]!r}"
        read = [*wanted.named, *(rule.column.name for rule in rules)]
        given = dict.fromkeys(read, given) if given else {}
    by_column = {name: [*cells] for name, cells in given.items()}
    by_column.setdefault(column, []).append(cell)
    return f"drop_rows_with={by_column!r}"
