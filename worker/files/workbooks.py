"""Reads tables in workbooks: .xlsx, .xls, .xlsb and .ods."""

from __future__ import annotations

import datetime
import io
import re
import zipfile
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from typing import Any
from xml.etree import ElementTree

import pyarrow as pa

from fluffle.base.errors import needs
from fluffle.schemas import UserError
from fluffle.worker.aliases import ArrowColumn
from fluffle.worker.files.cells import OWN
from fluffle.worker.files.sheets import Sheet, header
from fluffle.worker.files.understood import several, some
from fluffle.worker.files.unpacked import BROKEN

#: The parts of an .xlsx file that list its sheets and their files.
_BOOK, _LINKS = "xl/workbook.xml", "xl/_rels/workbook.xml.rels"
#: Workbooks keep 15 digits of a number.
DIGITS = 10**15


def read_workbook(source: str, data: bytes, wanted: Sequence[str], sheet: str | None) -> Sheet:
    """Finds the sheet that has the wanted columns, and returns its table. Raises: UserError."""
    with needs("data", "reading workbooks needs python-calamine"):
        import python_calamine as calamine
    try:
        book = calamine.load_workbook(io.BytesIO(data))
        sheets = [one for one in book.sheets_metadata if str(one.typ).endswith(".WorkSheet")]
        hidden = [one.name for one in sheets if not str(one.visible).endswith(".Visible")]
        shown = [one.name for one in sheets if one.name not in hidden]
        names = [sheet] if sheet in book.sheet_names else shown
        rows = {
            name: book.get_sheet_by_name(name).to_python(skip_empty_area=False) for name in names
        }
    except calamine.PasswordError:
        raise UserError(
            f"{source} is protected by a password. Save the workbook without a password."
        ) from None
    except calamine.CalamineError as error:
        raise UserError(f"{source} cannot be read as a workbook: {error}") from None
    if sheet is not None and sheet not in rows:
        raise UserError(f"{source} has no sheet {sheet!r}. Its sheets: {some(book.sheet_names)}")
    rows = {name: cells for name, cells in rows.items() if any(map(any, cells))}
    if not rows:
        raise UserError(f"{source} is empty")
    heads = {
        name: header(([*map(_text, row)] for row in cells), wanted) for name, cells in rows.items()
    }
    fitting = [name for name, (_, _, fits) in heads.items() if fits]
    if len(fitting) > 1:
        raise UserError(
            f"{source} has similar tables in the sheets {some(fitting)}. Choose one of them "
            "with sheet="
        )
    chosen = fitting[0] if fitting else next(iter(rows))
    left_out = Counter(f"sheet {name}" for name in rows if name != chosen)
    left_out.update(f"sheet {name} (hidden)" for name in hidden if name != chosen)
    table = _table(source, chosen, rows[chosen], heads[chosen][0], left_out)
    with suppress(*BROKEN, ElementTree.ParseError):  # the table itself could be read
        if count := _hidden_rows(data, chosen):
            table.notes.append(f"including {several(count, 'hidden row')} of the sheet")
    return table


def _hidden_rows(data: bytes, sheet: str) -> int:
    """Returns how many rows of this sheet in an .xlsx file are hidden, for example by a filter."""
    if not zipfile.is_zipfile(io.BytesIO(data)):
        return 0
    with zipfile.ZipFile(io.BytesIO(data)) as archive:
        if not {_BOOK, _LINKS} <= {*archive.namelist()}:
            return 0
        book, links = (ElementTree.fromstring(archive.read(name)) for name in (_BOOK, _LINKS))
        found = [one for one in book.iterfind(".//{*}sheet") if one.get("name") == sheet]
        ids = [value for one in found for key, value in one.items() if key.endswith("}id")]
        files = [link.get("Target", "") for link in links if link.get("Id") in ids]
        file = files[0].removeprefix("/xl/") if files else ""
        if f"xl/{file}" not in archive.namelist():
            return 0
        return len(re.findall(rb'<row\b[^>]* hidden="(?:1|true)"', archive.read(f"xl/{file}")))


def _table(
    source: str, name: str, rows: list[list[Any]], place: int, left_out: Counter[str]
) -> Sheet:
    left_out["line above the header"] = sum(any(c != "" for c in row) for row in rows[:place])
    names = [_text(cell).strip() for cell in rows[place]]
    below = rows[place + 1 :]
    if not below:
        raise UserError(f"{source} has no rows below its header in row {place + 1}")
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
    kinds = {type(cell) for cell in cells if cell != ""}
    filled = [None if cell == "" else cell for cell in cells]
    if kinds == {bool}:
        return pa.chunked_array([pa.array(filled, pa.bool_())])
    if kinds and kinds <= {int, float}:
        whole = all(cell is None or (cell == cell // 1 and abs(cell) < DIGITS) for cell in filled)
        kind = pa.int64() if whole else pa.float64()
        return pa.chunked_array([pa.array(filled, kind)])
    texts = [_text(cell) + OWN * isinstance(cell, float) for cell in cells]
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
