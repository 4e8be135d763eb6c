"""Reads the rows of a file with texts, or of a data set. The texts stay exactly as they are."""

import io
import json
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import webencodings

from fluffle.base.errors import describe, requires_extra
from fluffle.schemas import UserError
from fluffle.worker.data.reading_context import reads_by_patient
from fluffle.worker.files.table_formats.csv_records import find_header, records_in
from fluffle.worker.files.table_formats.sheet import DELIMITERS, UNDECODED, Header, without_sep_line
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
        elif reads_by_patient() and _is_damaged(cells):
            rows.unreadable.add(f"{source}, {place} {_NO_UTF8}")
        else:
            rows.places.append(place)
            rows.cells.append(cells)
    rows.unreadable.check_rest(len(rows.cells))
    if not rows.cells:
        raise UserError(f"{source} has no rows")
    return rows


def _is_damaged(cell: Any) -> bool:
    """Returns whether a text has bytes that were not decoded, or half of an emoji."""
    if isinstance(cell, Mapping):
        cell = [*cell.values()]
    if isinstance(cell, list):
        return any(map(_is_damaged, cell))
    return isinstance(cell, str) and bool(re.search(rf"[\ud800-\udfff{UNDECODED}]", cell))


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
    errors = "replace" if reads_by_patient() else "strict"
    try:
        return str(webencodings.decode(content, webencodings.UTF8, errors)[0])
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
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
    content, named = without_sep_line(text.encode())
    delimiter, _ = find_header(content, named or DELIMITERS, _first_record)
    names: list[str] = []

    def leave_out(why: str) -> None:
        if not names:
            raise UserError(f"{file.name}, {why}")
        unreadable.add(f"{file.name}, {why}")

    for line, _, cells in records_in(content, delimiter, strict=True, leave_out=leave_out):
        if not any(map(str.strip, cells)):
            continue
        if not names:
            names = _names_in(file, cells)
        elif len(cells) != len(names):
            leave_out(
                f"line {line} has {len(cells)} cells, but the header has {len(names)}. The first "
                f"line must name the columns, and a text with {delimiter!r} needs quotes."
            )
        else:
            yield (
                f"line {line}",
                {name: one for name, one in zip(names, cells, strict=True) if name},
            )


def _first_record(records: Iterator[list[str]]) -> Header:
    return Header(0, next((cells for cells in records if any(map(str.strip, cells))), []), True)


def _names_in(file: Path, header: list[str]) -> list[str]:
    names = [name.strip() for name in header]
    for name in filter(None, names):
        if names.count(name) > 1:
            raise UserError(f"{file.name} has the column {name!r} twice. Rename one of them.")
    return names
