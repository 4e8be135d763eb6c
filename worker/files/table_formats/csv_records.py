"""Splits a text such as CSV into records, and finds its delimiter. It needs no pyarrow."""

import csv
import io
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

from fluffle.worker.files.table_formats.sheet import Header


class Record(NamedTuple):
    """A row of cells, with the line and the byte at which it begins."""

    line: int
    start: int
    cells: list[str]


def allow_cells_of(size: int) -> None:
    """A cell may be as long as its file. The csv module's own limit is 128 kB."""
    csv.field_size_limit(max(csv.field_size_limit(), min(size, 2**31 - 1)))


def records_in(
    text: bytes,
    delimiter: str,
    spaced: bool = False,
    strict: bool = False,
    leave_out: Callable[[str], None] | None = None,
) -> Iterator[Record]:
    """Yields the records of a UTF-8 text as the csv module reads them. Empty lines have no cells.

    leave_out: gets the error of a record, which then costs only its first line.
    """
    line = start = 0

    def lines() -> Iterator[str]:
        nonlocal line, start
        stream = io.BytesIO(text)
        stream.seek(start)
        for content in io.TextIOWrapper(stream, "utf-8", newline=""):
            line += 1
            start += len(content.encode())
            yield content

    allow_cells_of(len(text))
    rest = lines()
    while True:
        above, first_byte = line, start
        try:
            cells = next(
                csv.reader(rest, delimiter=delimiter, skipinitialspace=spaced, strict=strict)
            )
        except StopIteration:
            return
        except csv.Error as error:
            why = f"line {above + 1}: {error}. Check for a quote that is not closed."
            if leave_out is None:
                raise csv.Error(why) from None
            leave_out(why)
            line, start = above, first_byte
            rest = lines()
            next(rest)
        else:
            yield Record(above + 1, first_byte, cells)


def find_header(
    text: bytes, delimiters: Iterable[str], among: Callable[[Iterator[list[str]]], Header]
) -> tuple[str, Header]:
    """Returns the delimiter that gives the topmost header that fits, or else the widest one.

    ``csv.Sniffer`` cannot do this, because a title may stand above the header.
    among: finds the header among the records of one delimiter.
    """
    headers = {
        mark: among(record.cells for record in records_in(text, mark, spaced=mark != " "))
        for mark in delimiters
    }

    def rank(mark: str) -> tuple[bool, int, int]:
        found = headers[mark]
        return not found.fits, found.place if found.fits else 0, -len(found.names)

    best = min(headers, key=rank)
    return best, headers[best]
