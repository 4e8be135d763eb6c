"""Reads tables in text files, such as CSV, as people, spreadsheets and Windows save them."""

import csv
import io
import itertools
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any

import pyarrow as pa
import webencodings
from pyarrow import compute
from pyarrow import csv as arrow

from fluffle.schemas import UserError
from fluffle.worker.data.reading_context import reads_by_patient
from fluffle.worker.files.reading_summary import format_count
from fluffle.worker.files.table_formats import cell_parsing
from fluffle.worker.files.table_formats.csv_lines import Layout, layout_of, read_lines
from fluffle.worker.files.table_formats.csv_records import Record, find_header, records_in
from fluffle.worker.files.table_formats.sheet import (
    DELIMITERS,
    NO_UTF8,
    UNDECODED,
    Header,
    NoRows,
    NoUtf8,
    Sheet,
    header,
    name_count_error,
    without_sep_line,
)
from fluffle.worker.type_aliases import ArrowColumn

#: The number of bytes that pyarrow reads at once. Every record must be shorter than this number.
_BLOCK = 1 << 26


def read_text(
    source: str,
    data: bytes,
    wanted: Sequence[str],
    delimiter: str | None,
    encoding: str | None,
    given: list[str] | None,
    may_grow: bool = False,
) -> Sheet:
    """Returns the table in this text. Lines above the header are left out.

    wanted: names of columns. The header is the first record that has all these names.
    given: the columns' names, if the table has no header.
    may_grow: whether a last line without a line break may be half a row, and is left out.
    """
    if delimiter is not None and (len(delimiter) != 1 or delimiter in '"\r\n' or delimiter > "~"):
        raise UserError(f"delimiter={delimiter!r} must be one character, such as ',' or ';'")
    text = _decoded(source, data, encoding).removeprefix("\ufeff").rstrip("\x1a").encode()
    end = max(text.rfind(b"\n"), text.rfind(b"\r")) + 1 if may_grow else len(text)
    text, unfinished = text[:end], bool(text[end:].strip())
    if not text or text.isspace():
        raise NoRows(f"{source} is empty")
    if text.endswith((b"\n\n", b"\r\n\r\n", b"\r\r")):  # a note may stand before the empty lines
        text = text.rstrip(b"\r\n")
    text, said = without_sep_line(text)
    marks = [*(delimiter or said or DELIMITERS)]
    if reads_by_patient() and given:
        return read_lines(source, text, Layout(given, marks))
    if source.lower().endswith(".tsv"):  # a folder may also have .csv files
        marks.append("\t")
    if given is None:
        mark, found = _header_with(wanted, text, marks)
    else:
        mark, found = find_header(text, marks, partial(_first_row, given=given))
    if reads_by_patient() and found.fits:
        return read_lines(source, text, layout_of(text, mark, found))
    has_undecoded = encoding is None and UNDECODED.encode() in text
    if not found.fits:
        if b"\0" in text or (has_undecoded and len(found.names) < 2):
            raise NoUtf8(f"{source} is no CSV file or workbook, or it {NO_UTF8}")
        if given is not None:
            raise name_count_error(source, given, len(found.names))
        if has_undecoded and UNDECODED in "".join(found.names):
            raise NoUtf8(f"the header of {source} {NO_UTF8}")
        _check_header(source, text, wanted, found.names, delimiter)
    # Parsers do not recognise a quote after a blank, as in 1, "a, b".
    if mark.encode() + b' "' in text[: 1 << 20]:
        text = _without_spaces(text, mark)
    table = _table(source, text, found.place, mark, given)
    table.has_undecoded = has_undecoded
    table.may_lack_header = given is None
    table.left_out["line without its line break"] = int(unfinished)
    return table


def _decoded(source: str, data: bytes, encoding: str | None) -> str:
    """Without an encoding, the text is UTF-8, or what its byte-order mark says."""
    if encoding is None:
        return str(webencodings.decode(data, webencodings.UTF8, "replace")[0])
    try:
        return data.decode(encoding, "replace" if reads_by_patient() else "strict")
    except LookupError:
        raise UserError(
            f"Python does not know the encoding {encoding!r}. Write for example utf-8 or cp1252."
        ) from None
    except UnicodeError as error:
        raise UserError(f"{source}: {error}. Omit encoding=, or name another one.") from None


def _header_with(wanted: Sequence[str], text: bytes, marks: Sequence[str]) -> tuple[str, Header]:
    """Returns the delimiter and the header. It tries the first record alone, because the search
    with each wrong delimiter takes longer than reading a small file.
    """
    mark, found = find_header(text, marks, lambda all_: header(itertools.islice(all_, 1), wanted))
    return (mark, found) if found.fits else find_header(text, marks, partial(header, wanted=wanted))


def _first_row(records: Iterator[list[str]], given: Sequence[str]) -> Header:
    """Returns the cells of the first row, and whether the given names fit them."""
    filled = (row for row in records if any(row) and not row[0].lstrip().startswith("#"))
    first = next(filled, [])
    ends_with_delimiter = len(first) == len(given) + 1 and not first[-1].strip()
    return Header(-1, first, fits=len(first) == len(given) or ends_with_delimiter)


def _check_header(
    source: str, text: bytes, wanted: Sequence[str], names: Sequence[str], delimiter: str | None
) -> None:
    """Raises: UserError if these names are no header, or are separated by another character."""
    if delimiter is not None:
        other, found = _header_with(wanted, text, DELIMITERS)
        if found.fits:
            raise UserError(
                f"the columns of {source} are separated by {other!r}, not by {delimiter!r}. "
                f"Write delimiter={other!r}, or omit delimiter=."
            )
    if len(names) == 1 and any(mark in names[0] for mark in DELIMITERS):
        raise UserError(f"in {source}, each whole line is in quotes. Remove these quotes.")
    if len(names) == 1:
        raise UserError(
            f"{source} has only one column, {names[0][:80]!r}. Fluffle reads CSV files whose "
            "columns are separated by commas, semicolons, tabs or |. For another character, set "
            "delimiter="
        )
    if all(cell_parsing.parse_number(name) for name in names):
        raise UserError(f"{source} has no header. Name its {len(names)} columns in names=[…].")


def _without_spaces(text: bytes, delimiter: str) -> bytes:
    """Returns the same records in the same lines, without blanks after the delimiters."""
    written = io.StringIO(newline="")
    writer = csv.writer(written, delimiter=delimiter, lineterminator="\n")
    last = 1
    for record in records_in(text, delimiter, spaced=True, strict=True):
        written.write("\n" * (record.line - last))
        writer.writerow(record.cells)
        last = record.line + 1 + sum(cell.count("\n") for cell in record.cells)
    return written.getvalue().encode()


def _table(source: str, text: bytes, place: int, delimiter: str, given: list[str] | None) -> Sheet:
    """Returns the table whose header is the record at this place, or has the given names."""
    names, above, start = _head(source, text, place, delimiter, given)
    odd: list[tuple[int, str]] = []

    def set_aside(row: Any) -> str:
        odd.append((row.number, row.text))
        return "skip"

    columns = [f"{index}" for index in range(len(names))]
    table = arrow.read_csv(
        pa.BufferReader(pa.py_buffer(text).slice(start)),
        # With several threads, pyarrow does not report the number of a wrong row.
        arrow.ReadOptions(
            use_threads=False, block_size=min(_BLOCK, len(text) + 1), column_names=columns
        ),
        arrow.ParseOptions(
            delimiter=delimiter,
            newlines_in_values=True,
            ignore_empty_lines=False,
            invalid_row_handler=set_aside,
        ),
        arrow.ConvertOptions(column_types=dict.fromkeys(columns, pa.string())),
    )

    def line(record: int) -> int:
        """Returns the line of a record. Record 0 is the first one below the header."""
        below = records_in(text, delimiter)
        return next(itertools.islice(below, place + 1 + record, None)).line

    def where(row: int) -> str:
        for number, _ in odd:
            if number - 1 <= row:  # this record stands above the row, but is not in the table
                row += 1
        return f"line {line(row)}"

    def blank_lines() -> list[int]:
        below = itertools.islice(records_in(text, delimiter), place + 1, None)
        aside = {number for number, _ in odd}
        rows = (record for number, record in enumerate(below, 1) if number not in aside)
        return [row for row, record in enumerate(rows) if not record.cells]

    lines = max(text.count(end, start) for end in (b"\n", b"\r"))
    if b'"' in text and lines > len(table) + len(odd):
        # The file has more lines than rows. Either some cells have several lines on purpose, or a
        # quote is not closed. If a quote is not closed, the strict reader raises an error.
        for _ in records_in(text, delimiter, strict=True):
            pass
    left_out = _count_non_rows(source, odd, len(table), len(names), delimiter, line)
    left_out["line above the header"] = above
    # If commas separate the cells, the decimal mark is a point.
    mark = "." if delimiter == "," else None
    texts = [*map(_without_formula, table.columns)] if b'="' in text else table.columns
    return Sheet(names, texts, where, left_out, mark, blank_lines=blank_lines, delimiter=delimiter)


def _head(
    source: str, text: bytes, place: int, delimiter: str, given: list[str] | None
) -> tuple[list[str], int, int]:
    """Returns a name for each cell of a row, the number of filled lines above the header, and the
    byte at which the rows begin. Raises: NoRows.
    """
    records = records_in(text, delimiter)
    above = sum(any(record.cells) for record in itertools.islice(records, max(place, 0)))
    head = next(records) if given is None else Record(0, 0, given)
    following = next(records, None)
    first = following
    while first is not None and not first.cells:
        first = next(records, None)
    names = [name.strip() for name in head.cells]
    if following is None or first is None:
        raise NoRows(f"{source} has no rows below its header in line {head.line}")
    if len(first.cells) == len(names) + 1 and not first.cells[-1].strip():
        names.append("")  # each row ends with a delimiter
    elif len(first.cells) == len(names) - 1 and not names[-1]:
        names.pop()  # only the header ends with a delimiter
    elif given is None and _has_row_names(
        len(names), [first, next(records, first)], text, delimiter
    ):
        names.insert(0, "")
    return names, above, following.start


def _has_row_names(width: int, rows: Sequence[Record], text: bytes, delimiter: str) -> bool:
    """Returns whether the rows begin with names for which the header has no column. R writes such
    files.

    If commas separate the cells, a row can also have one cell more because of a decimal comma. So
    in this case, only numbers in quotes (``"1"``, ``"2"`` and so on) are certainly names of rows.
    """
    if any(len(row.cells) != width + 1 for row in rows):
        return False
    numbered = all(text.startswith(b'"%d"' % (n + 1), row.start) for n, row in enumerate(rows))
    return delimiter != "," or numbered


def _without_formula(column: ArrowColumn) -> ArrowColumn:
    """Replaces ``="007"`` by ``007``. Programs write ``="007"`` to keep zeros in spreadsheets."""
    if not compute.any(compute.starts_with(column[:1000], '="')).as_py():
        return column
    return compute.replace_substring_regex(column, r'^="([^"]*)"$', r"\1")


def _count_non_rows(
    source: str,
    odd: Sequence[tuple[int, str]],
    rows: int,
    width: int,
    delimiter: str,
    line: Callable[[int], int],
) -> Counter[str]:
    """Counts the records that are not rows, such as footnotes. Returns a number for each kind.

    Raises: UserError for a row with too few or too many cells.
    """
    left_out: Counter[str] = Counter()
    for before, (number, text) in enumerate(odd):
        row = next(csv.reader([text], delimiter=delimiter), [])
        filled = sum(bool(cell.strip()) for cell in row)
        if not filled:
            left_out["empty row"] += 1
        elif not text.strip("-+=| \r\n"):
            left_out["ruled line"] += 1
        elif text.lstrip().startswith("#"):
            left_out["comment line"] += 1
        elif filled == 1 and number - 1 - before >= rows and not cell_parsing.parse_number(text):
            # A line below the last row is a note if only one of its cells has text. But if the only
            # cell is a number, the line is a row that was cut off.
            left_out["footnote"] += 1
        else:
            quote = (
                f". Put a cell that contains {delimiter!r} in quotes." if len(row) > width else ""
            )
            raise UserError(
                f"{source}, line {line(number - 1)} has {format_count(len(row), 'cell')}, but the "
                f"header has {format_count(width, 'column')}{quote}"
            )
    return left_out
