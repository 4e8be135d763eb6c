"""Splits a text such as CSV into records. Language tasks use this without pyarrow."""

from __future__ import annotations

import csv
import io
from collections.abc import Iterator
from typing import NamedTuple


class Record(NamedTuple):
    """A row of cells, with the line and the byte at which it begins."""

    line: int
    start: int
    cells: list[str]


def allow_cells_of(size: int) -> None:
    """A cell may be as long as its file. The csv module's own limit is 128 kB."""
    csv.field_size_limit(max(csv.field_size_limit(), min(size, 2**31 - 1)))


def records_in(
    text: bytes, delimiter: str, spaced: bool = False, strict: bool = False
) -> Iterator[Record]:
    """Yields the records as Python's csv module reads them. Empty lines have no cells."""
    line = start = 0

    def lines() -> Iterator[str]:
        nonlocal line, start
        for content in io.TextIOWrapper(io.BytesIO(text), "utf-8", newline=""):
            line += 1
            start += len(content.encode())
            yield content

    allow_cells_of(len(text))
    reader = csv.reader(lines(), delimiter=delimiter, skipinitialspace=spaced, strict=strict)
    while True:
        first_line = line + 1
        first_byte = start
        try:
            record = next(reader)
        except StopIteration:
            return
        except csv.Error as error:
            raise csv.Error(
                f"line {first_line}: {error}. Check for a quote that is not closed."
            ) from None
        yield Record(first_line, first_byte, record)
