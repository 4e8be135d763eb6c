"""Reads a text such as CSV record by record, so that no row changes how another one is read.

The header gives the delimiter and the number of cells. All else is decided within a record.
"""

import csv
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import islice
from typing import NamedTuple

import pyarrow as pa

from fluffle.worker.files.reading_summary import format_count
from fluffle.worker.files.table_formats.csv_records import allow_cells_of, records_in
from fluffle.worker.files.table_formats.sheet import Header, Sheet
from fluffle.worker.files.unreadable import Unreadable

#: Programs write ``="007"`` to keep zeros in spreadsheets.
_FORMULA = re.compile(r'^="([^"]*)"$')
#: So many rows are in memory as objects of Python.
_ROWS_AT_ONCE = 10_000
#: One row cannot show whether it begins with its name, or has a stray delimiter.
_ROW_NAMES = ". If the rows begin with their names, as in R, name this column in the header"


class Layout(NamedTuple):
    """What is known about a table before any of its rows is read."""

    names: list[str]
    #: Without a header, each line has the first of these that gives a cell for each name.
    delimiters: Sequence[str]
    #: The number of lines up to the end of the header.
    skipped: int = 0
    #: The number of further columns without a name, which a row may lack.
    unnamed: int = 0

    def row_in(self, text: str, cells: list[str]) -> list[str] | None:
        """Returns a cell for each name; None if this record is no row."""
        width = len(self.names)
        has_more = bool("".join(cells[width + self.unnamed :]).strip())
        # R begins each row with its number, for which the header has no column.
        if has_more and self.skipped and len(cells) == width + 1 and cells[0].isdecimal():
            return cells[1:] if text.startswith('"') or "\t" in self.delimiters else None
        return None if has_more or len(cells) < width else cells[:width]


def layout_of(text: bytes, delimiter: str, found: Header) -> Layout:
    """Returns the layout that this header gives."""
    names = [name.strip() for name in found.names]
    while not names[-1]:
        names.pop()
    records = records_in(text, delimiter, spaced=delimiter != " ")
    following = next(islice(records, found.place + 1, None), None)
    skipped = following.line - 1 if following else len(text.splitlines())
    return Layout(names, [delimiter], skipped, len(found.names) - len(names))


def read_lines(source: str, text: bytes, layout: Layout) -> Sheet:
    """Returns the rows of a text in UTF-8. Raises: UserError if it has only other lines."""
    lines = [line.decode() for line in text.splitlines()]
    allow_cells_of(len(text))
    left_out: Counter[str] = Counter()
    unreadable = Unreadable("line")
    starts: list[int] = []

    def rows() -> Iterator[list[str]]:
        at = layout.skipped
        while at < len(lines):
            row, count = _row_at(lines, at, layout)
            cells = [] if row else _cells(lines[at], layout.delimiters[0])
            if row:
                starts.append(at + 1)
                yield row
            elif sum(bool(cell.strip()) for cell in cells) > 1 and not cells[0].startswith("#"):
                has_one_more = layout.skipped and len(cells) == len(layout.names) + 1
                unreadable.add(
                    f"{source}, line {at + 1} has {format_count(len(cells), 'cell')}, but the "
                    f"table has {format_count(len(layout.names), 'column')}"
                    f"{_ROW_NAMES if has_one_more else ''}"
                )
            elif lines[at].strip():
                left_out["line without a row"] += 1
            at += count

    chunks: list[list[pa.Array]] = [[] for _ in layout.names]
    found = rows()
    while some := [*islice(found, _ROWS_AT_ONCE)]:
        for own, cells in zip(chunks, zip(*some, strict=True), strict=True):
            own.append(pa.array(cells, pa.string()))
    unreadable.check_rest(len(starts))
    return Sheet(
        [*layout.names],
        [pa.chunked_array(own, pa.string()) for own in chunks],
        lambda row: f"line {starts[row]}",
        left_out,
        "." if [*layout.delimiters] == [","] else None,
        doubts=unreadable.warnings,
    )


def _row_at(lines: Sequence[str], at: int, layout: Layout) -> tuple[list[str] | None, int]:
    """Returns the row that begins in this line, if any, and the number of its lines.

    A record has several lines only if it is valid by RFC 4180, and has a cell for each column.
    Otherwise, a quote that is not closed would swallow other patients.
    """
    first = lines[at]
    for mark in layout.delimiters:
        if '"' in first:
            rest = (f"{lines[place]}\n" for place in range(at, len(lines)))
            reader = csv.reader(rest, delimiter=mark, skipinitialspace=mark != " ", strict=True)
            with suppress(csv.Error):
                if row := layout.row_in(first, next(reader)):
                    return [_FORMULA.sub(r"\1", cell) for cell in row], reader.line_num
        if row := layout.row_in(first, _cells(first, mark)):
            return row, 1
    return None, 1


def _cells(line: str, mark: str) -> list[str]:
    if '"' not in line:
        return line.split(mark)
    return next(csv.reader([line], delimiter=mark, skipinitialspace=mark != " "))
