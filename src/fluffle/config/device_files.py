"""Reads CSV files of devices, together with the experiment file. Workers do not read these CSV
files.

Errors name the line but do not quote it, because the file may contain anything.
"""

import re
import stat
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import islice, zip_longest
from pathlib import Path
from typing import Any, NamedTuple

import webencodings

from fluffle.base.errors import closest_name
from fluffle.base.sizes import MIB
from fluffle.schemas import Experiment, UserError
from fluffle.schemas.tables.device_tables import (
    HARDWARE_COLUMNS,
    MAX_NUMBERS,
    TRACE_COLUMNS,
    Row,
    format_rows,
    is_device,
    is_span,
)
from fluffle.worker.files.table_formats.cell_parsing import (
    AmbiguousCell,
    decimal_marks,
    parse_numbers,
)
from fluffle.worker.files.table_formats.csv_records import find_header, records_in
from fluffle.worker.files.table_formats.sheet import DELIMITERS, TOTAL, Header

_MAX_BYTES = 32 * MIB
#: At most this many rows, such as a title, may stand above the header.
_ABOVE = 100
#: Columns that only tell people which device a row describes, even if the names are numbers.
_OF_NAMES = ("name", "device", "model", "id")
_CLIENT = "client"
#: The tables of devices may have at most this many characters. A message's head has room for 64 KiB
#: in all.
_TRAVELS_BYTES = 24_000


def read_device_files(devices: Any, folder: Path) -> None:
    """Replace the paths of CSV files in a ``[devices]`` table by the contents of these files.

    folder: where relative paths begin.
    """
    if not isinstance(devices, dict):
        return
    for key, read in (("trace", _trace), ("hardware", _hardware)):
        if isinstance(path := devices.get(key), str):
            devices[key] = read(f"devices.{key}", folder / path)


def check_table_sizes(experiment: Experiment) -> None:
    """Raises: UserError if the tables of devices are too long for a message to a worker."""
    devices = experiment.devices
    size = len((devices and devices.trace) or "") + len((devices and devices.hardware) or "")
    if size > _TRAVELS_BYTES:
        raise UserError(
            f"devices.trace and devices.hardware need {size:,} characters in messages, but "
            f"workers in other processes can receive only {_TRAVELS_BYTES:,}. Use --clock "
            "virtual, or fewer rows."
        )


def _trace(key: str, path: Path) -> str:
    kind = f"not a CSV file with the columns {','.join(TRACE_COLUMNS)}"
    times = {"start", "end"}
    table = _table(key, path, lambda names: names > times and bool(names & {_CLIENT, "name"}), kind)
    names = table.names_in(_CLIENT if _CLIENT in table.header else "name")
    if _CLIENT in table.header and not any(map(_is_word, names)):
        names = []  # numbers in this column count the clients from 0
    rows = _numbers(key, path, table, times if names else TRACE_COLUMNS)
    return _text(
        key,
        path,
        rows,
        lambda row: tuple(row.get(name, 0.0) for name in TRACE_COLUMNS),
        is_span,
        names,
    )


def _is_word(cell: str) -> bool:
    return any(map(str.isalpha, cell)) and not re.fullmatch(r"(?i)nan|-?inf|[\d.]+e\+?\d+", cell)


def _hardware(key: str, path: Path) -> str:
    known = ",".join(HARDWARE_COLUMNS)
    kind = f"not a CSV file of devices with some of the columns {known}"
    table = _table(key, path, lambda names: not names.isdisjoint(HARDWARE_COLUMNS), kind)
    for place, name in enumerate(table.header):
        if name and name not in HARDWARE_COLUMNS and not _has_names(name, table.column(place)):
            raise UserError(
                f"{key}: column {place + 1} of {path} is none of {known}. Correct its header. If "
                "it has the clients' names, call it client. If it has the devices' names, call it "
                "name, and each client draws a row at random."
            )
    for line, cells in table.rows.items():
        if any(TOTAL.fullmatch(cell.strip()) for cell in cells):
            raise UserError(f"{key}: line {line} of {path} is a total, not a device. Remove it.")
    rows = _numbers(key, path, table, HARDWARE_COLUMNS)
    names = table.names_in(_CLIENT) if _CLIENT in table.header else []
    if len({*names}) < len(names):  # such as kinds of clients
        names = []
    return _text(
        key, path, rows, lambda row: tuple((HARDWARE_COLUMNS | row).values()), is_device, names
    )


def _has_names(header: str, cells: Iterable[str]) -> bool:
    """Returns whether a column has names, and not numbers below a misspelt header."""
    if header in (*_OF_NAMES, _CLIENT):
        return True
    has_words = any(cell.strip()[:1].isalpha() and cell.strip() != "inf" for cell in cells)
    return has_words and closest_name(header, HARDWARE_COLUMNS) is None


def _text(
    key: str,
    path: Path,
    rows: Iterable[tuple[int, dict[str, float]]],
    row_of: Callable[[dict[str, float]], Row],
    fits: Callable[[Row], bool],
    names: Sequence[str],
) -> str:
    """Returns the table as text for messages. Raises: UserError, which names an invalid line."""
    table: list[Row] = []
    for line, numbers in rows:
        table.append(row_of(numbers))
        if not fits(table[-1]):
            raise UserError(
                f"{key}: line {line} of {path} has an impossible value, such as a negative time"
            )
        if len(table) * len(table[-1]) > MAX_NUMBERS:
            raise UserError(f"{key}: {path} has more than {MAX_NUMBERS:,} numbers")
    if not table:
        raise UserError(f"{key}: {path} has no rows")
    return format_rows(table, names)


class _Table(NamedTuple):
    """The cells of a CSV file."""

    #: The columns' names, in small letters.
    header: list[str]
    #: The cells of each row, by the row's line in the file.
    rows: dict[int, list[str]]

    def column(self, place: int) -> list[str]:
        return [row[place] if place < len(row) else "" for row in self.rows.values()]

    def names_in(self, header: str) -> list[str]:
        return [cell.strip() for cell in self.column(self.header.index(header))]


def _table(key: str, path: Path, is_header: Callable[[set[str]], bool], kind: str) -> _Table:
    """Returns the table in a file.

    Spreadsheets' files may have semicolons or tabs, a title, and empty rows or columns.
    """

    def among(records: Iterator[list[str]]) -> Header:
        for place, cells in enumerate(islice(records, _ABOVE)):
            header = [cell.strip().lower() for cell in cells]
            names = [name for name in header if name]
            if is_header({*names}) and len(names) == len({*names}):
                return Header(place, header, fits=True)
        return Header(0, [], fits=False)

    text = _content(key, path).encode()
    delimiter, found = find_header(text, DELIMITERS, among)
    if not found.fits:
        raise UserError(f"{key}: {path} is {kind}")
    rows = islice(records_in(text, delimiter, spaced=True), found.place + 1, None)
    return _Table(
        found.names, {row.line: row.cells for row in rows if any(map(str.strip, row.cells))}
    )


def _numbers(
    key: str, path: Path, table: _Table, wanted: Iterable[str]
) -> Iterator[tuple[int, dict[str, float]]]:
    """Yields each row's line in the file, and its numbers by column."""
    header = table.header
    columns = {name: table.column(header.index(name)) for name in wanted if name in header}
    all_cells = [cell for cells in columns.values() for cell in cells]
    has_commas = any("," in cell for cell in all_cells)
    numbers: dict[str, list[float]] = {}
    for name, cells in columns.items():
        with suppress(ValueError):
            if not has_commas:  # the usual case, and much faster
                numbers[name] = [*map(float, cells)]
                continue
        distinct = [*dict.fromkeys(cells)]
        try:
            read = parse_numbers(distinct, None, lambda: decimal_marks(all_cells) or {"."})
        except AmbiguousCell as error:
            line = [*table.rows][cells.index(error.cell)]
            raise UserError(
                f"{key}: in line {line} of {path}, the column {name} has no number"
            ) from None
        if read.unit not in ("", "s"):
            raise UserError(f"{key}: the column {name} of {path} has a unit. Remove the unit.")
        number_of = dict(zip(distinct, map(float, read.spelled), strict=True))
        numbers[name] = [number_of[cell] for cell in cells]
    for index, (line, row) in enumerate(table.rows.items()):
        # pandas and R write the rows' names in a first column without a header.
        named = zip_longest(header[1:], row[1:], fillvalue="")
        if any(cell.strip() and not name for name, cell in named):
            raise UserError(f"{key}: line {line} of {path} has more cells than the header")
        yield line, {name: column[index] for name, column in numbers.items()}


def _content(key: str, path: Path) -> str:
    try:
        if not stat.S_ISREG(path.stat().st_mode):
            raise UserError(f"{key}: {path} is not a regular file")
        with path.open("rb") as file:
            content = file.read(_MAX_BYTES + 1)
    except FileNotFoundError:
        raise UserError(f"{key}: there is no file {path}") from None
    except OSError as error:
        raise UserError(f"{key}: cannot read {path}: {error.strerror}") from None
    if len(content) > _MAX_BYTES:
        raise UserError(f"{key}: {path} is larger than {_MAX_BYTES // MIB} MiB")
    try:
        return str(webencodings.decode(content, webencodings.UTF8, "strict")[0])
    except UnicodeDecodeError:
        raise UserError(f"{key}: {path} is not a CSV file in UTF-8") from None
