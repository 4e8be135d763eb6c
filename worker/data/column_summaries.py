"""Summarises the columns of a table, so that the values of two tables can be compared.

Values are compared in tables with up to 200 columns, and among up to 100 clients with 20 or more
rows.
"""

from collections.abc import Iterator
from dataclasses import replace
from itertools import islice
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fluffle.schemas.metadata.table_encoding import ColumnEncoding, ColumnSummary
from fluffle.worker.data.description import Description
from fluffle.worker.data.description_diff import MIN_VALUES, outliers
from fluffle.worker.data.feature_encoding import RawTable, Rule
from fluffle.worker.type_aliases import Nested

#: Wider tables have pixels or genes, and more clients are people or devices. Among so many, some
#: always differ.
MAX_COLUMNS = 200
MAX_CLIENTS = 100
_MAX_DOUBTS = 6


def with_summaries(description: Description, x: Nested) -> Description:
    """Returns the description with the summaries of these inputs, if they are a table."""
    table = _table(description, x)
    return description if table is None else replace(description, summaries=_summaries(table))


def client_skew_warnings(
    description: Description, x: Nested, owners: NDArray[Any] | None
) -> Iterator[str]:
    """Yields a warning for each of the first columns whose values differ at some client."""
    if owners is None or not 1 < len(description.clients) <= MAX_CLIENTS:
        return
    if (table := _table(description, x)) is None:
        return
    columns: dict[str, dict[str, ColumnSummary]] = {}
    for number, client in enumerate(description.clients):
        called = f"client {client}" if client.isdecimal() else client
        for name, summary in _summaries(table.only(owners == number)).items():
            if summary.count >= 2 * MIN_VALUES:
                columns.setdefault(name, {})[called] = summary
    yield from islice(_outlier_warnings(columns), _MAX_DOUBTS)


def _outlier_warnings(columns: dict[str, dict[str, ColumnSummary]]) -> Iterator[str]:
    for name, by_client in columns.items():
        varies = any(one.deviation or one.words for one in by_client.values())
        if varies and (found := [*outliers(name, by_client)]):
            more = f" It differs at {len(found)} clients" if found[1:] else ""
            yield f"{found[-1]}{more}".rstrip(".")


def _table(description: Description, x: Nested) -> RawTable | None:
    table = description.table
    if table is not None:
        return table if len(table.rules) <= MAX_COLUMNS and len(table.values) == len(x) else None
    if not 0 < len(description.columns) <= MAX_COLUMNS:
        return None
    values = np.asarray(x)
    if values.shape[1:] != (len(description.columns),) or values.dtype.kind not in "biuf":
        return None
    rules = tuple(Rule(ColumnEncoding(name=name)) for name in description.columns)
    return RawTable(values, ((),) * len(rules), rules)


def _summaries(table: RawTable) -> dict[str, ColumnSummary]:
    found = {}
    for feature, (column, _) in enumerate(table.rules):
        cells = table.values[:, feature].astype(np.float64)
        cells = cells[np.isfinite(cells)]
        if column.categories is not None:
            found[column.name] = ColumnSummary(count=len(cells), words=table.counts(feature))
        elif len(cells):
            found[column.name] = ColumnSummary(
                count=len(cells),
                mean=float(cells.mean()),
                deviation=float(f"{cells.std():.3g}"),
                is_binary=bool(((cells == 0) | (cells == 1)).all()),
            )
    return found
