"""Reads tables: one file for each client, or one file with a column that names the clients."""

from __future__ import annotations

import csv
import re
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from fluffle.base.errors import needs, printable
from fluffle.schemas import UserError
from fluffle.worker.aliases import ArrowColumn
from fluffle.worker.files import files_in
from fluffle.worker.files.sheets import ColumnRequest, Sheet, same_name
from fluffle.worker.files.understood import (
    counts_rows,
    is_code_of,
    line,
    numbers_of,
    passed_over,
    several,
    some,
)
from fluffle.worker.tasks.client_data import ClientData
from fluffle.worker.tasks.declared import PART, check_declared, numbered

if TYPE_CHECKING:
    from fluffle.worker.files.columns import FileTable

_PACKED = (".gz", ".bz2", ".xz", ".zst", ".zip")
#: The endings of tables. If a client has two files, the one whose ending comes first is read.
_ENDINGS = (".csv", ".tsv", ".tab", ".xlsx", ".xlsm", ".xlsb", ".xls", ".ods")
#: Files in which Spark and Dask save one table: part-00000-5f1….parquet, part.0.parquet.
_PIECE = re.compile(r"part(?:-\d{5}\b|\.\d+$).*")
#: The largest number of notes on cells in ``understood``.
_NOTES = 5
#: With fewer rows, two files often happen to have the same rows.
_COPIED = 3
#: With fewer rows, it is normal that many rows have their own class.
_FEW = 8
#: Plurals for ``understood`` that are not made by adding an s at the end.
_PLURALS = {"line above the header": "lines above the header", "row of units": "rows of units"}


def read_csv(
    path: str | Path,
    *,
    target: str | Sequence[str],
    client: str | None = None,
    features: Sequence[str] | None = None,
    classes: Sequence[str] | None = None,
    delimiter: str | None = None,
    decimal: str | None = None,
    encoding: str | None = None,
    sheet: str | None = None,
) -> ClientData:
    """Reads examples from a CSV file or a workbook, or from a folder with one such file for each
    client.

    target: the column to learn, with numbers or words. Several columns of numbers are also allowed.
    client: the column that names each row's client. Names are text: 007 and 7 are two clients.
    features: the columns of numbers to learn from. Default: all other columns except row numbers.
    classes: the words of the target, in the order of their numbers. Default: the sorted words.
        Sites that read their own files must give ``features`` and ``classes``, so that a number has
        the same meaning at all sites.
    delimiter, decimal, encoding: such as ";", "," and "cp1252"; default: found in the file.
    sheet: the workbook's sheet. Default: the sheet that has the columns.

    **The targets are numbers** if each cell is a number, or if all cells are true or false. Numbers
    may be written ``1,234.5``, ``1.234,5``, ``1 234``, ``210 EUR`` or ``5 kg`` (in one unit).
    **The targets are words** if no cell is a number, or if numbers begin with zeros, as in postal
    codes. Other cells are refused, and the error names their line. Such cells are numbers among
    words, numbers in an unknown unit (``12.5 mph``), dates, and missing values (an empty cell,
    ``NA``, ``n/a``, ``?``, ``-``). If such cells are meant as words, list them in ``classes``.
    ``1.234`` and ``1,234`` can each be a number near 1 or a number above 1,000. The decimal mark
    then comes from ``decimal``, another cell or the file's delimiter. If commas separate the
    columns, the point is the decimal mark.

    The file may be packed (.gz, .zip). A title, comments, empty rows and rows of totals are left
    out, and ``ClientData.understood`` names them. x has shape (rows, features), float32.
    Raises: UserError.
    """
    wanted = ColumnRequest(target, client, features, classes, decimal)

    def read(file: Path) -> Sheet:
        from fluffle.worker.files.texts import read_text
        from fluffle.worker.files.unpacked import is_workbook, unpacked
        from fluffle.worker.files.workbooks import read_workbook

        data = unpacked(file)
        if is_workbook(data):
            return read_workbook(str(file), data, wanted.named, sheet)
        if sheet is not None and file == Path(path):
            raise UserError(f"{file} is not a workbook. Omit sheet=")
        try:
            return read_text(str(file), data, wanted.named, delimiter, encoding)
        except csv.Error as error:
            raise UserError(f"{file}, {error}") from None

    return _read(Path(path), _ENDINGS, wanted, read)


def read_parquet(
    path: str | Path,
    *,
    target: str | Sequence[str],
    client: str | None = None,
    features: Sequence[str] | None = None,
    classes: Sequence[str] | None = None,
    decimal: str | None = None,
) -> ClientData:
    """Reads Parquet files as ``read_csv`` reads CSV files."""
    wanted = ColumnRequest(target, client, features, classes, decimal)
    return _read(Path(path), (".parquet", ".pq"), wanted, _parquet)


def _parquet(file: Path) -> Sheet:
    from pyarrow import parquet

    table = parquet.ParquetFile(file).read()
    columns = [_plain(column) for column in table.columns]
    index = (table.schema.pandas_metadata or {}).get("index_columns", [])
    return Sheet(
        table.column_names,
        columns,
        lambda row: f"row {row + 1}",
        index=frozenset(name for name in index if isinstance(name, str)),
    )


def _plain(column: ArrowColumn) -> ArrowColumn:
    """If a column of categories or bytes contains text, returns the column as text."""
    import pyarrow as pa

    kind = column.type
    if pa.types.is_dictionary(kind):
        return _plain(column.cast(kind.value_type))
    if pa.types.is_binary(kind) or str(kind) == "string_view":
        with suppress(pa.ArrowInvalid):
            return column.cast(pa.string())
    return column


class _Part(NamedTuple):
    """The examples of one file."""

    file: Path
    x: NDArray[np.float32]
    y: NDArray[Any]
    clients: NDArray[np.str_]
    #: The unit of each column that has a unit.
    units: dict[str, str]
    #: How Fluffle has read cells that can have two meanings.
    readings: list[str]

    @property
    def has_words(self) -> bool:
        return self.y.dtype.kind == "U"


def _read(
    path: Path, endings: tuple[str, ...], wanted: ColumnRequest, read: Callable[[Path], Sheet]
) -> ClientData:
    """Reads a file, or all files with these endings in a folder, and joins their examples."""
    if not wanted.targets:
        raise UserError(f"{path}: target= is empty. Name the column to learn.")
    files, beside = files_in(path, endings, _PACKED) if path.is_dir() else ([path], [])
    features = wanted.features
    check_declared("columns", 'features=["age", "stay"]', features, path)
    with needs("data", "reading tables needs pyarrow"):
        from fluffle.worker.files.columns import FileTable, check_spelling
    parts: list[_Part] = []
    copies: list[str] = []
    contents: dict[int, Path] = {}
    left_out: Counter[str] = Counter()
    columns_left: Counter[str] = Counter()
    for file in files:
        table = FileTable(str(file), _opened(file, read), wanted)
        found, others = table.features()
        if features is None:  # all further files must have the first file's columns
            features = found
        elif wanted.features is None:
            known = set(map(same_name, features))
            others += [f"column {name}" for name in found if same_name(name) not in known]
        part = _part(table, wanted, features, file)
        parts.append(part)
        if len(files) > 1 and len(part.y) >= _COPIED:
            content = hash((part.x.tobytes(), part.y.tobytes()))
            if (twin := contents.setdefault(content, file)) != file:
                copies.append(f"{file.name} has the same rows as {twin.name}")
        left_out.update(table.left_out)
        columns_left.update(others)
        _check_same_kind(wanted, parts[0], part)
    if len(files) > 1 and wanted.client is not None:
        check_spelling(wanted.client, {part.file: part.clients for part in parts})
    if len(files) > 1 and parts[0].has_words and wanted.classes is None:
        check_spelling(wanted.targets[0], {part.file: part.y for part in parts})
    y = np.concatenate([part.y for part in parts])
    classes: tuple[str, ...] = ()
    if parts[0].has_words:
        y, classes = numbered(y, wanted.classes, str(path), target=str(wanted.target))
    elif y.dtype.kind == "f":  # some files have only whole numbers
        y = y.astype(np.float32)
    whose = None
    is_one_table = all(_PIECE.fullmatch(_stem(file)) for file in files)
    if wanted.client is not None or (path.is_dir() and not is_one_table):
        whose = np.concatenate([part.clients for part in parts])
    x = np.concatenate([part.x for part in parts])
    data = ClientData.by_name(x, y, whose, str(path), classes)
    if wanted.client and len(data.clients) > 1 and all(map(PART.fullmatch, data.clients)):
        raise UserError(
            f"column {wanted.client!r} has {' and '.join(data.clients)}. These are parts of a "
            "data set, not clients. Save each part in a file, and read each file separately."
        )
    counted = [
        what if what.startswith("sheet ") else several(count, what, _PLURALS.get(what, ""))
        for what, count in left_out.items()
    ]
    counted += [what + (f" in {n} files" if n > 1 else "") for what, n in columns_left.items()]
    notes = [*dict.fromkeys(reading for part in parts for reading in part.readings)]
    said = [several(len(files), "file")] if path.is_dir() else []
    said += [*_understood(wanted, features or (), data, parts[0].units), *notes[:_NOTES]]
    understood = line(path.resolve().name, said + copies[:2], [*counted, *passed_over(beside)])
    return replace(
        data,
        understood=" ".join(understood.split()),  # cells may have several lines
        columns=tuple(features or ()) if wanted.features is None else (),
        units=tuple(sorted(f"{name} in {unit}" for name, unit in parts[0].units.items())),
    )


def _check_same_kind(wanted: ColumnRequest, first: _Part, part: _Part) -> None:
    """Check that a file has the first file's units and kind of target. Raises: UserError."""
    if part.has_words != first.has_words:
        words, numbers = (part, first) if part.has_words else (first, part)
        raise UserError(
            f"column {wanted.target!r} contains words in {words.file}, but numbers in "
            f"{numbers.file}. If the words are classes, list all classes in classes=[…]."
        )
    for name in first.units.keys() | part.units.keys():
        there, here = (one.units.get(name, "none") for one in (first, part))
        if there != here:
            raise UserError(
                f"column {name!r} has the unit {there} in {first.file}, but {here} in {part.file}. "
                "Use one unit."
            )


def _understood(
    wanted: ColumnRequest, features: Sequence[str], data: ClientData, units: Mapping[str, str]
) -> Iterator[str]:
    """Yields the parts of ``ClientData.understood``, which describe the examples."""
    yield several(len(data.y), "row")
    learnt = [f"{name} in {units[name]}" if name in units else name for name in features]
    yield f"{'feature' if len(features) == 1 else 'features'} {some(learnt)}"
    if data.classes:
        kind = numbers_of(data.classes)
    elif data.y.dtype.kind == "i":
        kind = f"whole numbers from {data.y.min()} to {data.y.max()}"
    else:
        kind = "a number" if isinstance(wanted.target, str) else "numbers"
    unit = units.get(wanted.targets[0], "")
    yield f"target {some(wanted.targets)} ({kind}{f', in {unit}' if unit else ''})"
    if data.owners is not None:
        yield f"{several(len(data.clients), 'client')} by {wanted.client or 'file'}"
    others = "choose other columns with features=[…]"
    if isinstance(wanted.target, str):
        for name, column in zip(features, data.x.T, strict=True):
            if is_code_of(column, data.y):
                yield (
                    f"{name} has one value for each value of {wanted.target}. If it is a copy of "
                    f"the target, {others}"
                )
    if wanted.features is None:
        for name, column in zip(features, data.x.T, strict=True):
            if counts_rows(column):
                yield f"{name} goes up by 1 from row to row. If it is a row number, {others}"
    if data.classes and len(data.y) >= _FEW and 2 * len(np.unique(data.y)) > len(data.y):
        yield f"almost every row has its own class of {wanted.target}. Check the target"


def _part(table: FileTable, wanted: ColumnRequest, features: Sequence[str], file: Path) -> _Part:
    if not features:
        raise UserError(f"{file} has no column from which a model can learn {some(wanted.targets)}")
    units: dict[str, str] = {}

    def numbers(names: Sequence[str]) -> NDArray[np.float32]:
        array = np.empty((len(table.rows), len(names)), np.float32)
        for index, name in enumerate(names):
            array[:, index], units[name] = table[name].numbers()
        return array

    x = numbers(features)
    if isinstance(wanted.target, str):
        y, units[wanted.target] = table[wanted.target].target(wanted.classes)
    else:
        y = numbers(wanted.target)
    whose = table[wanted.client].clients() if wanted.client else np.full(len(y), _stem(file))
    units = {name: unit for name, unit in units.items() if unit}
    return _Part(file, x, y, whose, units, table.readings)


def _stem(file: Path) -> str:
    """Returns ``site-1`` for site-1.csv.gz."""
    return Path(file.stem).stem if file.suffix.lower() in _PACKED else file.stem


def _opened(file: Path, read: Callable[[Path], Sheet]) -> Sheet:
    import pyarrow as pa

    try:
        return read(file)
    except FileNotFoundError:
        raise UserError(f"there is no file or folder {file}") from None
    except (OSError, pa.ArrowException) as error:
        said = printable(str(error), 300)
        raise UserError(f"{file} cannot be read: {said}") from None
