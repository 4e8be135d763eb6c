"""Reads CSV files of devices, together with the experiment file. Workers do not read these CSV
files.

Errors name the line but do not quote it, because the file may contain anything.
"""

from __future__ import annotations

import csv
import io
import stat
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import islice, zip_longest
from pathlib import Path
from typing import Any

from fluffle.base.sizes import MIB
from fluffle.schemas import Experiment, UserError
from fluffle.schemas.device_tables import (
    HARDWARE_COLUMNS,
    MAX_NUMBERS,
    TRACE_COLUMNS,
    Row,
    is_device,
    is_span,
    text_of,
)
from fluffle.worker.files.cells import Unclear, evidence, plain

_MAX_BYTES = 32 * MIB
_DELIMITERS = (",", ";", "\t")
#: At most this many rows, such as a title, may stand above the header.
_ABOVE = 20
#: The tables of devices may have at most this many characters. A message's head has room for 64 KiB
#: in all.
_TRAVELS_BYTES = 24_000


def read_device_files(devices: Any, folder: Path) -> None:
    """Replace the paths of CSV files in a ``[devices]`` table by the contents of these files.

    folder: where relative paths begin. Raises: UserError.
    """
    if not isinstance(devices, dict):
        return
    for key, read in (("trace", _trace), ("hardware", _hardware)):
        if isinstance(path := devices.get(key), str):
            devices[key] = read(f"devices.{key}", folder / path)


def check_travels(experiment: Experiment) -> None:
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
    rows = _rows(key, path, lambda names: names >= {*TRACE_COLUMNS}, kind, TRACE_COLUMNS)
    return _text(key, path, rows, lambda row: tuple(row[c] for c in TRACE_COLUMNS), is_span)


def _hardware(key: str, path: Path) -> str:
    kind = f"not a CSV file of devices with some of the columns {','.join(HARDWARE_COLUMNS)}"
    known, columns = {*HARDWARE_COLUMNS}, HARDWARE_COLUMNS.items()
    rows = _rows(key, path, lambda names: set() < names <= known, kind, HARDWARE_COLUMNS)
    return _text(key, path, rows, lambda row: tuple(row.get(c, d) for c, d in columns), is_device)


def _text(
    key: str,
    path: Path,
    rows: Iterable[tuple[int, dict[str, float]]],
    made_of: Callable[[dict[str, float]], Row],
    fits: Callable[[Row], bool],
) -> str:
    """Returns the table as text for messages. Raises: UserError, which names an invalid line."""
    made: list[Row] = []
    for line, numbers in rows:
        made.append(made_of(numbers))
        if not fits(made[-1]):
            raise UserError(
                f"{key}: line {line} of {path} has an impossible value, such as a negative time"
            )
        if len(made) * len(made[-1]) > MAX_NUMBERS:
            raise UserError(f"{key}: {path} has more than {MAX_NUMBERS:,} numbers")
    if not made:
        raise UserError(f"{key}: {path} has no rows")
    return text_of(made)


def _rows(
    key: str, path: Path, is_header: Callable[[set[str]], bool], kind: str, wanted: Iterable[str]
) -> Iterator[tuple[int, dict[str, float]]]:
    """Yields the line number of each row, and its values in the wanted columns.

    Spreadsheets' files may have semicolons or tabs, decimal commas, a title, and empty rows or
    columns.
    """
    text = _content(key, path)
    for delimiter in _DELIMITERS:
        records = _records(key, path, text, delimiter)
        for _, cells in islice(records, _ABOVE):
            header = [cell.strip().lower() for cell in cells]
            names = [name for name in header if name]
            if is_header({*names}) and len(names) == len({*names}):
                places = {name: header.index(name) for name in wanted if name in header}
                yield from _numbers(key, path, [*records], places, header)
                return
    raise UserError(f"{key}: {path} is {kind}")


def _records(key: str, path: Path, text: str, delimiter: str) -> Iterator[tuple[int, list[str]]]:
    """Yields the line and the cells of each record that is not empty."""
    reader = csv.reader(io.StringIO(text, newline=""), delimiter=delimiter, skipinitialspace=True)
    try:
        for cells in reader:
            if any(map(str.strip, cells)):
                yield reader.line_num, cells
    except csv.Error:
        raise UserError(f"{key}: line {reader.line_num} of {path} is not CSV") from None


def _numbers(
    key: str,
    path: Path,
    rows: Sequence[tuple[int, list[str]]],
    places: Mapping[str, int],
    header: Sequence[str],
) -> Iterator[tuple[int, dict[str, float]]]:
    """Yields each row's line number in the file, and its numbers by column. Raises: UserError."""
    cells = [cell for _, row in rows for cell in row]
    has_commas = any("," in cell for cell in cells)
    columns: dict[str, dict[str, float]] = {}
    for name, place in places.items():
        found = {row[place] if place < len(row) else "": line for line, row in reversed(rows)}
        with suppress(ValueError):
            if not has_commas:  # the usual case, and much faster
                columns[name] = {cell: float(cell) for cell in found}
                continue
        try:
            spelled, unit, _ = plain([*found], None, lambda: evidence(cells) or {"."})
        except Unclear as error:
            line = found[error.cell]
            raise UserError(
                f"{key}: in line {line} of {path}, the column {name} has no number"
            ) from None
        if unit not in ("", "s"):
            raise UserError(f"{key}: the column {name} of {path} has a unit. Remove the unit.")
        columns[name] = dict(zip(found, map(float, spelled), strict=True))
    for line, row in rows:
        if any(cell.strip() and not name for name, cell in zip_longest(header, row, fillvalue="")):
            raise UserError(f"{key}: line {line} of {path} has more cells than the header")
        yield line, {name: columns[name][row[place]] for name, place in places.items()}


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
        return content.decode("utf-8-sig")
    except UnicodeDecodeError:
        raise UserError(f"{key}: {path} is not a CSV file in UTF-8") from None
