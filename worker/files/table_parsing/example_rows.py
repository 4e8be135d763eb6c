"""Finds the rows of a table that are examples, and describes the other rows."""

import re
from collections.abc import Iterator

import numpy as np
from numpy.typing import NDArray

from fluffle.worker.files.table_formats import cell_parsing
from fluffle.worker.files.table_formats.sheet import TOTAL, Sheet
from fluffle.worker.files.table_parsing import arrow_columns

#: Labels of rows that sum up the group of rows above, such as ``north Total``.
_SUM = "(?:sub|zwischen)?(?:totals?|totale|totaal|ergebnis|summe)"
_SUBTOTAL = rf"(?i)^{_SUM}\b|\b{_SUM}\W*$"

#: Names of statistics. Some of these names, such as Max, are also names of people. So a single row
#: with such a name counts as an example. Only several such rows count as statistics.
_STATISTIC = re.compile(
    rf"{TOTAL.pattern}|min(?:imum)?|max(?:imum)?|median|(?:std|sd|stdev|standard deviation)"
    r"|standardabweichung|count|anzahl",
    re.IGNORECASE,
)
#: The cells of several columns, as numbers.
_Read = list[list[cell_parsing.Number | None]]
#: The largest number of rows with statistics that Fluffle recognises below a table.
_MAX_SUMMARY_ROWS = 8


def example_rows(sheet: Sheet, keep_totals: bool) -> tuple[NDArray[np.int64], dict[str, int]]:
    """Returns the rows that are examples, and the number of other rows of each kind.

    keep_totals: whether rows that look like totals are examples.
    """
    rows = np.arange(len(sheet.columns[0]))
    if sheet.has_only_examples:
        return rows, {}
    empty = _matching_rows(sheet, rows, [""] * len(sheet.names))
    rows = np.delete(rows, empty)
    heads = _matching_rows(sheet, rows, sheet.names)
    if len(heads) and _could_be_example(sheet.names):
        sheet.doubts.append(f"{sheet.place(int(heads[0]))} equals the header, and is read as a row")
        heads = heads[:0]
    if len(heads):
        rows = np.setdiff1d(rows, heads, assume_unique=True)
    first = _cells(sheet, rows[0]) if len(rows) else []
    units = int(_is_units(first))
    rows = rows[units:]
    notes = _notes(sheet, rows) if sum(map(bool, first)) > 2 else 0
    rows = rows[: len(rows) - notes]
    left_out = {
        "empty row": len(empty),
        "repeated header": len(heads),
        "row of units": units,
        "footnote": notes,
    }
    if keep_totals or not len(rows):
        return rows, left_out
    groups = _subtotals(sheet, rows)
    rows = np.setdiff1d(rows, groups, assume_unique=True)
    totals = _statistics(sheet, rows) or int(len(rows) > 1 and _is_total(sheet, rows))
    left_out["total row"] = totals + len(groups)
    return rows[: len(rows) - totals], left_out


def is_summary_label(cell: str) -> bool:
    """Returns whether a row with this label may have totals or statistics of other rows."""
    label = cell.strip().rstrip(":. ")
    return bool(_STATISTIC.fullmatch(label) or re.search(_SUBTOTAL, label))


def rows_of_empty_cells(sheet: Sheet, end: int) -> NDArray[np.int64]:
    """Returns the rows such as ``,,,`` before ``end``, of which pandas would also make a row."""
    empty = _matching_rows(sheet, np.arange(end), [""] * len(sheet.names))
    return np.setdiff1d(empty, np.array(sheet.blank_lines(), np.int64)) if len(empty) else empty


def _could_be_example(names: list[str]) -> bool:
    """Returns whether a header has only numbers, as pandas writes it for columns without names."""
    return bool(names[0]) and all(cell_parsing.parse_number(name) for name in names if name)


def _matching_rows(sheet: Sheet, rows: NDArray[np.int64], texts: list[str]) -> NDArray[np.int64]:
    """Returns only the rows that have these texts in their cells."""
    for column, text in zip(sheet.columns, texts, strict=True):
        if not len(rows):
            break
        rows = rows[arrow_columns.exact_text_mask(arrow_columns.cells_of(column, rows), text)]
    return rows


def _cells(sheet: Sheet, row: np.int64) -> list[str]:
    """Returns a row's cells as text."""
    return [arrow_columns.texts(column.slice(int(row), 1))[0].strip() for column in sheet.columns]


def _is_units(row: list[str]) -> bool:
    """Returns whether the first row below the header contains only units or dashes."""
    filled = [cell for cell in row if cell]
    return bool(filled) and all(
        not cell.strip("-:") or cell_parsing.is_unit(cell) for cell in filled
    )


def _notes(sheet: Sheet, rows: NDArray[np.int64]) -> int:
    """Returns how many of the last rows have only one cell, with text in it."""
    for count, row in enumerate(rows[:0:-1]):
        filled = [cell for cell in _cells(sheet, row) if cell]
        if len(filled) != 1 or cell_parsing.parse_number(filled[0]):
            return count
    return max(0, len(rows) - 1)


def _statistics(sheet: Sheet, rows: NDArray[np.int64]) -> int:
    """Returns how many of the last rows are statistics of the rows above: none or several."""
    named = 0
    for row in rows[:0:-1][:_MAX_SUMMARY_ROWS]:
        if not _STATISTIC.fullmatch(_label(_cells(sheet, row))):
            break
        named += 1
    if named < 2:
        return 0
    read = _read(sheet, rows)
    for count in range(named, 1, -1):
        above = len(rows) - count
        if all(
            _ends_in_statistics([[*column[:above], column[row]] for column in read])
            for row in range(above, len(rows))
        ):
            return count
    return 0


def _subtotals(sheet: Sheet, rows: NDArray[np.int64]) -> NDArray[np.int64]:
    """Returns the rows with subtotals, such as ``north Total``. A subtotal is the sum of the group
    of rows above it. But a company may also be called Total. So if one row with such a name is not
    the sum of its group, the function returns no rows.
    """
    called = np.zeros(len(rows), bool)
    for column in sheet.columns:
        cells_here = arrow_columns.cells_of(column, rows)
        if arrow_columns.is_text(column) and not cell_parsing.parse_number(
            cells_here[0].as_py() or "0"
        ):
            called |= arrow_columns.regex_mask(cells_here, _SUBTOTAL)
    places = np.flatnonzero(called)
    if len(places) < 2:  # only the last row can be a single total
        return rows[:0]
    # Only the total of all groups may directly follow another total.
    without_rows = places[np.diff(places, prepend=-1) == 1]
    if (without_rows < len(rows) - 1).any():
        return rows[:0]
    groups = []
    start = 0
    for place in places.tolist():
        if place > start:
            if not _is_sum(_read(sheet, rows[start : place + 1])):
                return rows[:0]
            groups.append(place)
        start = place + 1
    return rows[groups]


def _label(row: list[str]) -> str:
    """Returns the first text in a row."""
    return next((cell for cell in row if cell), "").rstrip(":. ")


def _read(sheet: Sheet, rows: NDArray[np.int64]) -> _Read:
    return [
        [*map(cell_parsing.parse_number, arrow_columns.texts(column.take(rows)))]
        for column in sheet.columns
    ]


def _numbers(read: _Read) -> Iterator[list[NDArray[np.float64]]]:
    """Yields the columns that can be numbers with a decimal point, then those with a comma."""
    for mark in ".,":
        spelled = [[cell and cell.spelled(mark) for cell in column] for column in read]
        yield [np.array(column, np.float64) for column in spelled if None not in column]


def _is_sum(read: _Read) -> bool:
    """Returns whether the last cell of each column of numbers is the sum of the other cells."""
    for columns in _numbers(read):
        if columns and all(np.isclose(column[:-1].sum(), column[-1]) for column in columns):
            return any(column[-1] for column in columns)
    return False


def _ends_in_statistics(read: _Read) -> bool:
    """Returns whether the last cell of each column of numbers is a statistic of the others."""
    return any(columns and all(map(_is_statistic, columns)) for columns in _numbers(read))


def _is_statistic(column: NDArray[np.float64]) -> bool:
    data = column[:-1]
    known = [data.sum(), data.mean(), np.median(data), data.min(), data.max()]
    known += [data.std(), np.float64(len(data))]
    if len(data) > 1:
        known.append(data.std(ddof=1))
    return bool(np.isclose(known, column[-1], rtol=1e-3).any())


def _sums_up(column: NDArray[np.float64]) -> bool:
    """Returns whether the last cell is the sum or the mean of the other cells."""
    others = column[:-1]
    last = column[-1]
    known = [others.sum(), others.mean()]
    return bool(last and last not in others and np.isclose(known, last).any())


def _is_total(sheet: Sheet, rows: NDArray[np.int64]) -> bool:
    """Returns whether the last row contains totals. In such a row, the first cell with text has a
    word such as ``total``. Also, at least one cell is missing, or is the sum or mean of its column.
    """
    last = _cells(sheet, rows[-1])
    label = next((place for place, cell in enumerate(last) if cell), 0)
    if not TOTAL.fullmatch(_label(last)):
        return False
    if arrow_columns.exact_text_mask(sheet.columns[label], last[label]).sum() > 1:
        return False  # the word occurs in other rows, too
    first = _cells(sheet, rows[0])
    lacks = any(not cell and above for cell, above in zip(last, first, strict=True))
    return lacks or any(
        _sums_up(column) for columns in _numbers(_read(sheet, rows)) for column in columns
    )
