"""Stands in for a site's table on a machine that does not have it.

The task of sites has its whole encoding in the call of a reader. A few made-up rows reveal this
encoding, and show whether the task's code changes the inputs afterwards. Nothing trains on them.
"""

from collections.abc import Sequence
from itertools import cycle, islice

import numpy as np
from numpy.typing import NDArray

from fluffle.schemas.tables.columns import DeclaredColumn
from fluffle.worker.data.feature_encoding import Rule
from fluffle.worker.files.table_formats.sheet import ColumnRequest, Sheet

#: The extreme numbers show a task that clips its inputs in place.
_NUMBERS = ("1", "2", "3000001", "-3000001")
#: Enough for ``split``.
_ROWS = 400


def synthetic_sheet(wanted: ColumnRequest, classes: Sequence[str], rules: Sequence[Rule]) -> Sheet:
    """Returns a table with all columns that a reader wants."""
    import pyarrow as pa

    cells: dict[str, Sequence[str]] = dict.fromkeys(wanted.named, ("0", "1"))
    for name in filter(None, (wanted.group, wanted.time)):
        cells[name] = [*map(str, range(_ROWS))]
    if classes:
        cells[wanted.targets[0]] = [*map(str, classes)]
    cells |= {rule.column.name: rule.column.categories or _NUMBERS for rule in rules}
    columns = [pa.chunked_array([[*islice(cycle(one), _ROWS)]]) for one in cells.values()]
    return Sheet([*cells], columns, lambda row: f"row {row + 1}", has_only_examples=True)


def synthetic_values(column: DeclaredColumn) -> NDArray[np.float32]:
    """Returns a declared column's extreme numbers, the places of its categories, or groups."""
    values = column.range or range(len(column.categories or ()) or _ROWS)
    return np.resize(np.array(values, np.float32), _ROWS)
