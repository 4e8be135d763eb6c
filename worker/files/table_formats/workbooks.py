"""Reads tables in workbooks: .xlsx, .xls, .xlsb and .ods."""

import datetime
import io
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

import pyarrow as pa

from fluffle.base.errors import requires_extra
from fluffle.schemas import UserError
from fluffle.worker.data.reading_context import reads_by_patient
from fluffle.worker.files.reading_summary import format_count, format_names
from fluffle.worker.files.table_formats.cell_parsing import OWN
from fluffle.worker.files.table_formats.sheet import Header, NoRows, Sheet, header, name_count_error
from fluffle.worker.files.table_formats.xlsx_metadata import marks_of
from fluffle.worker.files.unreadable import Unreadable
from fluffle.worker.type_aliases import ArrowColumn

#: Workbooks keep 15 digits of a number.
DIGITS = 10**15


def read_workbook(
    source: str, data: bytes, wanted: Sequence[str], sheet: str | None, given: list[str] | None
) -> Sheet:
    """Finds the sheet that has the wanted columns, and returns its table.

    given: the columns' names, if the table has no header.
    """
    with requires_extra("data", "reading workbooks needs python-calamine"):
        import python_calamine as calamine
    try:
        book = calamine.load_workbook(io.BytesIO(data))
        sheets = [info for info in book.sheets_metadata if str(info.typ).endswith(".WorkSheet")]
        hidden = [info.name for info in sheets if not str(info.visible).endswith(".Visible")]
        shown = [info.name for info in sheets if info.name not in hidden]
        names = [sheet] if sheet in book.sheet_names else shown
        read = {name: _rows_of(book.get_sheet_by_name(name)) for name in names}
        rows = {name: cells for name, (cells, _) in read.items()}
    except calamine.PasswordError:
        raise UserError(
            f"{source} is protected by a password. Save the workbook without a password."
        ) from None
    except calamine.CalamineError as error:
        raise UserError(f"{source} cannot be read as a workbook: {error}") from None
    if sheet is not None and sheet not in rows:
        raise UserError(
            f"{source} has no sheet {sheet!r}. Its sheets: {format_names(book.sheet_names)}"
        )
    rows = {name: cells for name, cells in rows.items() if any(map(any, cells))}
    if not rows:
        raise NoRows(f"{source} is empty")
    heads = {
        name: header(([*map(_text, row)] for row in cells), wanted) for name, cells in rows.items()
    }
    fitting = [name for name, head in heads.items() if head.fits]
    by_patient = reads_by_patient()
    if given is not None and by_patient:  # one cell further right makes all rows longer
        width = len(given)
        fitting = [name for name, cells in rows.items() if len(cells[0]) >= width][:1]
        rows |= {name: [row[:width] for row in rows[name]] for name in fitting}
    elif given is not None:
        fitting = [name for name, cells in rows.items() if len(cells[0]) == len(given)]
    if given is not None and not fitting:
        raise name_count_error(source, given, len(next(iter(rows.values()))[0]))
    if len(fitting) > 1:
        raise UserError(
            f"{source} has similar tables in the sheets {format_names(fitting)}. Choose one of "
            "them with sheet="
        )
    chosen = fitting[0] if fitting else next(iter(rows))
    left_out = Counter(f"sheet {name}" for name in rows if name != chosen)
    left_out.update(f"sheet {name} (hidden)" for name in hidden if name != chosen)
    unreadable = Unreadable("row")
    for number in read[chosen][1]:
        unreadable.add(
            f"{source}, sheet {chosen!r}, row {number}: a number is too large for its format of a "
            "date or time. Give the cell the format of a number."
        )
    marks = marks_of(data, chosen)
    # By patient, a stored 0 is a result, because only other patients could tell otherwise.
    uncomputed = [*marks.uncomputed, *(() if by_patient else marks.zeros)]
    for row, column in uncomputed:
        with suppress(IndexError):
            rows[chosen][row][column] = "a formula without a result" if by_patient else ""
    head = heads[chosen] if given is None else Header(-1, given, fits=True)
    table = _table(source, chosen, rows[chosen], head, left_out)
    table.may_lack_header = given is None
    table.doubts += unreadable.warnings
    if not by_patient:
        table.uncomputed = frozenset(cell.column for cell in uncomputed)
    elif marks.zeros:
        table.doubts.append(
            "all formulas of a column have the result 0. If they were never computed, open and "
            "save the workbook in a spreadsheet"
        )
    if marks.hidden_rows:
        table.doubts.append(
            f"including {format_count(marks.hidden_rows, 'hidden row')} of the sheet"
        )
    return table


def _rows_of(sheet: Any) -> tuple[list[list[Any]], list[int]]:
    """Returns the rows, and the numbers of those that are empty because calamine fails on them."""
    if (rows := _unless_too_large(lambda: sheet.to_python(skip_empty_area=False))) is not None:
        return rows, []
    height, width = (last + 1 for last in sheet.end)
    single = sheet.iter_rows()  # it omits the empty columns on the left
    found = [_unless_too_large(lambda: next(single)) or [] for _ in range(height)]
    lost = [number for number, row in enumerate(found, 1) if not row]
    return [[""] * (width - len(row)) + row for row in found], lost


def _unless_too_large(read: Callable[[], list[Any]]) -> list[Any] | None:
    try:
        return read()
    except BaseException as error:  # Rust's panic is no Exception, and cannot be imported
        if type(error).__name__ not in ("OverflowError", "PanicException"):
            raise
        return None


def _table(
    source: str, name: str, rows: list[list[Any]], head: Header, left_out: Counter[str]
) -> Sheet:
    place = head.place
    above = rows[: max(place, 0)]
    left_out["line above the header"] = sum(any(c != "" for c in row) for row in above)
    names = [name.strip() for name in head.names]
    below = rows[place + 1 :]
    if not below:
        raise NoRows(f"{source} has no rows below its header in row {place + 1}")
    columns = [_typed(column) for column in zip(*below, strict=True)]
    where = f"sheet {name!r}, row "
    return Sheet(
        names,
        columns,
        lambda row: f"{where}{place + 2 + row}",
        left_out,
        empty="the cell is empty, has an error or a formula without a result, or is merged",
    )


def _typed(cells: Sequence[Any]) -> ArrowColumn:
    """Returns a pyarrow column of numbers or booleans, or of text if the cells are mixed."""
    kinds = {str} if reads_by_patient() else {type(cell) for cell in cells if cell != ""}
    filled = [None if cell == "" else cell for cell in cells]
    if kinds == {bool}:
        return pa.chunked_array([pa.array(filled, pa.bool_())])
    if kinds and kinds <= {int, float}:
        whole = all(cell is None or (cell == cell // 1 and abs(cell) < DIGITS) for cell in filled)
        kind = pa.int64() if whole else pa.float64()
        return pa.chunked_array([pa.array(filled, kind)])
    texts = [_text(cell) + OWN if isinstance(cell, float) else _text(cell) for cell in cells]
    return pa.chunked_array([pa.array(texts, pa.string())])


def _text(cell: object) -> str:
    """Returns a cell as text: whole numbers without a decimal point, and dates in ISO 8601."""
    if isinstance(cell, float):
        if cell.is_integer() and abs(cell) < DIGITS:
            return str(int(cell))
        return repr(cell)
    if isinstance(cell, datetime.date | datetime.time):
        return cell.isoformat()
    return str(cell)
