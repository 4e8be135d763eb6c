"""Reads the rows of a file with texts, or of a data set. The texts stay exactly as they are."""

from __future__ import annotations

import codecs
import csv
import io
import json
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from fluffle.base.errors import describe, requires_extra
from fluffle.schemas import UserError
from fluffle.worker.data.reading_context import reads_by_patient
from fluffle.worker.files.table_formats.csv_records import allow_cells_of
from fluffle.worker.files.table_formats.sheet import DELIMITERS, without_sep_line
from fluffle.worker.files.unreadable import Unreadable

SUFFIXES = (".jsonl", ".ndjson", ".json", ".csv", ".tsv", ".parquet")
_JOIN = (
    " If each client has its own file or data set, join them into one with a column that names the "
    "client, and pass this column's name as client=."
)
_NO_UTF8 = "is not UTF-8. Save the file as UTF-8."

#: A row, after its place, such as "line 7".
Placed = tuple[str, Any]


@dataclass(frozen=True)
class TextRows:
    """Rows, each with its cells by column."""

    #: The name of the data in messages.
    source: str
    cells: list[Mapping[str, Any]]
    places: list[str]
    #: The classes that a data set has declared for its columns.
    classes: dict[str, list[str]] = field(default_factory=dict)
    #: The rows that a site with ``[dp_sgd]`` has left out.
    unreadable: Unreadable = field(default_factory=lambda: Unreadable("row"))

    @property
    def columns(self) -> list[str]:
        """The names of all columns. In JSON, a row may lack some."""
        return [*dict.fromkeys(name for row in self.cells for name in row)]

    def refusal(self, row: int, why: str) -> UserError:
        """Returns an error that names this row."""
        return UserError(f"{self.source}, {self.places[row]}: {why}")


def rows_of(data: Any) -> TextRows:
    """Returns the rows of a file, a data set, a data frame or a list."""
    if isinstance(data, Path):
        unreadable = Unreadable("row")
        return _rows(data.name, _read_file(data, unreadable), unreadable=unreadable)
    if isinstance(data, list):
        return _rows("the data", _numbered(data), _JOIN)
    if hasattr(data, "iloc"):
        filled = data.astype(object).where(data.notna(), None)
        return _rows("the data frame", _rows_from_arrow(filled.to_dict("records")))
    if isinstance(data, Mapping) and "train" in data:
        raise UserError(
            f"the data have the parts {', '.join(data)}. Pass data['train'], and a part for "
            "evaluations as test=."
        )
    if not (hasattr(data, "features") and hasattr(data, "__len__")):
        raise UserError(
            "the data must be a file, a list of dicts, a data frame, or a data set of Hugging Face "
            f"without streaming. They are a {type(data).__name__}."
            + _JOIN
            * isinstance(data, Mapping | tuple)
        )
    stored = data.to_list()
    # A transform acts only when the data set is indexed. Other formats change no value.
    given = [data[row] for row in range(len(data))] if data.format["type"] == "custom" else stored
    rows = _rows("the data set", _rows_from_arrow(given))
    for name, kind in data.features.items():
        pairs = zip(stored, rows.cells, strict=True)
        if hasattr(kind, "names") and all(old[name] == new.get(name) for old, new in pairs):
            rows.classes[name] = kind.names
    return rows


def _rows(
    source: str, placed: Iterator[Placed], advice: str = "", unreadable: Unreadable | None = None
) -> TextRows:
    rows = TextRows(source, [], [], unreadable=unreadable or Unreadable("row"))
    for place, cells in placed:
        if not isinstance(cells, Mapping):
            rows.unreadable.add(
                f'{source}, {place}: a row must name its columns, as in {{"text": "…"}}, but '
                f"this one is a {type(cells).__name__}.{advice}"
            )
        elif reads_by_patient() and _has_surrogates(cells):
            rows.unreadable.add(f"{source}, {place} {_NO_UTF8}")
        else:
            rows.places.append(place)
            rows.cells.append(cells)
    rows.unreadable.check_rest(len(rows.cells))
    if not rows.cells:
        raise UserError(f"{source} has no rows")
    return rows


def _has_surrogates(cell: Any) -> bool:
    """They stand for bytes that were not decoded, or for an emoji that was cut in two."""
    if isinstance(cell, Mapping):
        cell = [*cell.values()]
    if isinstance(cell, list):
        return any(map(_has_surrogates, cell))
    return isinstance(cell, str) and bool(re.search(r"[\ud800-\udfff]", cell))


def _numbered(rows: list[Any]) -> Iterator[Placed]:
    return ((f"row {number}", row) for number, row in enumerate(rows, 1))


def _rows_from_arrow(rows: list[dict[str, Any]]) -> Iterator[Placed]:
    return _numbered([{name: _plain(cell) for name, cell in row.items()} for row in rows])


def _plain(cell: Any) -> Any:
    """Arrow gives each dict in a column the keys of all others. A data frame has arrays."""
    if hasattr(cell, "tolist"):
        cell = cell.tolist()
    if isinstance(cell, dict):
        return {key: _plain(value) for key, value in cell.items() if value is not None}
    return [*map(_plain, cell)] if isinstance(cell, list) else cell


def _read_file(file: Path, unreadable: Unreadable) -> Iterator[Placed]:
    suffix = file.suffix.lower()
    if suffix not in SUFFIXES:
        raise UserError(
            f"the data {file} must be a file that ends in {', '.join(SUFFIXES)}. For other data, "
            "pass datasets.load_dataset(…, split='train')." + _JOIN * file.is_dir()
        )
    try:
        content = file.read_bytes()
    except FileNotFoundError:
        raise UserError(f"there is no file {file}") from None
    except OSError as error:
        raise UserError(f"{file} cannot be read: {error.strerror}") from None
    if suffix == ".parquet":
        return _read_parquet(file, content)
    read = _read_csv if suffix in (".csv", ".tsv") else _read_json
    return read(file, _decoded(file, content), unreadable)


def _decoded(file: Path, content: bytes) -> str:
    is_utf16 = content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    encoding, errors = ("utf-16", "surrogatepass") if is_utf16 else ("utf-8-sig", "surrogateescape")
    try:
        return content.decode(encoding, errors if reads_by_patient() else "strict")
    except UnicodeDecodeError as error:
        line = content.count(b"\n", 0, error.start) + 1
        raise UserError(f"{file.name}, line {line} {_NO_UTF8}") from None


def _read_parquet(file: Path, content: bytes) -> Iterator[Placed]:
    with requires_extra("language", "Parquet files need the package {}"):
        import pyarrow as pa
        from pyarrow import parquet
    try:
        return _rows_from_arrow(parquet.read_table(pa.BufferReader(content)).to_pylist())
    except (OSError, pa.ArrowException) as error:
        raise UserError(f"{file} cannot be read: {describe(error, 200)}") from None


def _read_json(file: Path, text: str, unreadable: Unreadable) -> Iterator[Placed]:
    """Both suffixes are in use for both forms: one list of all rows, and one row in each line."""
    if text.lstrip().startswith("["):
        yield from _numbered(_parse_json(file, text, 1))
        return
    # ``splitlines`` would also split at characters that JSON allows in a text.
    for number, line in enumerate(io.StringIO(text, newline=None), 1):
        if line.strip():
            with unreadable.left_out():
                yield f"line {number}", _parse_json(file, line.rstrip(), number)


def _parse_json(file: Path, text: str, first_line: int) -> Any:
    try:
        return json.loads(text)
    except json.JSONDecodeError as error:
        raise UserError(
            f"{file.name}, line {first_line + error.lineno - 1} is not JSON: {error.msg}. The file "
            "must have one {…} in each line, or one list of them."
        ) from None


def _read_csv(file: Path, text: str, unreadable: Unreadable) -> Iterator[Placed]:
    """Unlike ``read_csv``, allows one column, and takes no line for a comment or a note."""
    content, named = without_sep_line(text.encode(errors="surrogatepass"))
    lines = [*io.StringIO(content.decode(errors="surrogatepass"), newline="")]
    header = next(filter(str.strip, lines), "")
    delimiter = named or max(DELIMITERS, key=header.count)
    allow_cells_of(len(content))
    names: list[str] = []
    at = 0
    while at < len(lines):
        place = f"line {at + 1}"
        rest = map(lines.__getitem__, range(at, len(lines)))
        reader = csv.reader(rest, delimiter=delimiter, strict=True)
        try:
            record = next(reader)
        except csv.Error as error:
            why = f"{file.name}, {place}: {error}. Check for a quote that is not closed."
            if not names:
                raise UserError(why) from None
            unreadable.add(why)
            at += 1  # the quote must not swallow the next rows
            continue
        at += reader.line_num
        if not any(cell.strip() for cell in record):
            continue
        if not names:
            names = _names_in(file, record)
        elif len(record) != len(names):
            unreadable.add(
                f"{file.name}, {place} has {len(record)} cells, but the header has "
                f"{len(names)}. The first line must name the columns, and a text with "
                f"{delimiter!r} needs quotes."
            )
        else:
            yield place, {name: cell for name, cell in zip(names, record, strict=True) if name}


def _names_in(file: Path, header: list[str]) -> list[str]:
    names = [name.strip() for name in header]
    for name in filter(None, names):
        if names.count(name) > 1:
            raise UserError(f"{file.name} has the column {name!r} twice. Rename one of them.")
    return names
