"""Reads tables: one file for each client, or one file with a column that names the clients."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from fluffle.base.errors import needs
from fluffle.schemas import UserError
from fluffle.schemas.encoding import TableFormat
from fluffle.worker.data.alignment import description_of
from fluffle.worker.data.client_data import ClientData, doubts_about_empty
from fluffle.worker.data.context import check_declared, is_made_up
from fluffle.worker.data.declared import numbered
from fluffle.worker.data.description import checksum_of
from fluffle.worker.data.earlier import PART
from fluffle.worker.data.journal import JOURNAL
from fluffle.worker.data.raw_table import Encoded
from fluffle.worker.data.spellings import ClassOrder
from fluffle.worker.data.summaries import doubts_about_clients
from fluffle.worker.data.times import as_times
from fluffle.worker.files.dropping import to_drop
from fluffle.worker.files.encoding_request import (
    Categories,
    EncodingRequest,
    Fill,
    Like,
    Marks,
    Missing,
    Standardize,
)
from fluffle.worker.files.features import Features, doubts_about_words, facts_about
from fluffle.worker.files.folders import (
    Choice,
    Patterns,
    check_clients,
    choose_files,
    inside,
    packed,
    parts_of_data_set,
    read_each_part,
    stem_of,
)
from fluffle.worker.files.made_up import made_up_sheet
from fluffle.worker.files.names import doubts_about, without_point_zero
from fluffle.worker.files.partitioned import cells_in_path, partitioned_paths
from fluffle.worker.files.remembered import remembered
from fluffle.worker.files.sheets import ColumnRequest, Dropped, NoRows, Sheet, TargetKind, same_name
from fluffle.worker.files.understood import (
    counts_rows,
    is_code_of,
    line,
    numbers_of,
    passed_over,
    several,
    shortened,
    some,
)

if TYPE_CHECKING:
    from fluffle.worker.files.columns import FileTable

_TEXTS = (".csv", ".tsv")
_WORKBOOKS = (".xlsx", ".xlsm", ".xlsb", ".xls", ".ods")
#: The endings of tables, in groups. Of a folder, only the first group that occurs is read.
_TABLES = (_TEXTS, (".tab", *packed([*_TEXTS, ".tab"])), _WORKBOOKS, packed(_WORKBOOKS))
_PARQUET = ((".parquet",), (".pq", *packed([".parquet", ".pq"])))
#: Files in which Spark and Dask save one table: part-00000-5f1….parquet, part.0.parquet.
_PIECE = re.compile(r"part(?:-\d{5}\b|\.\d+$).*")
#: With fewer rows, two files often happen to have the same rows.
_COPIED = 3
#: With fewer rows, it is normal that many rows have their own class.
_FEW = 8


@remembered
def read_csv(
    path: str | Path,
    *,
    target: str | Sequence[str],
    client: str | None = None,
    group: str | None = None,
    time: str | None = None,
    features: Sequence[str] | None = None,
    classes: Sequence[str] | None = None,
    categories: Categories = (),
    fill: Fill | None = None,
    missing: Missing = (),
    mark_missing: Marks = False,
    standardize: Standardize = False,
    like: Like | None = None,
    delimiter: str | None = None,
    decimal: str | None = None,
    encoding: str | None = None,
    sheet: str | None = None,
    names: Sequence[str] | None = None,
    target_kind: TargetKind | None = None,
    class_order: ClassOrder = "value",
    drop_rows_with: Dropped = (),
    keep_index: bool = False,
    keep_totals: bool = False,
    files: str | Sequence[str] | None = None,
    by_file: bool | None = None,
) -> ClientData:
    """Reads examples from a CSV file or a workbook, or from a folder with one such file for each
    client.

    target: the column to learn, with numbers or words. Several columns of numbers are also allowed.
    client: the column that names each row's client. Names are text: 007 and 7 are two clients.
    group: the column that names each row's patient, device or author. ``split`` and the validation
        share keep a group on one side.
    time: a column of dates or numbers. ``split`` then holds out the latest rows.
    features: the columns to learn from. Default: all other columns except row numbers.
    classes: the words of the target, in the order of their numbers. Default: the sorted words.
        Sites that read their own files must give ``features`` and ``classes``, so that a number has
        the same meaning at all sites.
    categories: the features that become one input for each category: ["sex"], or with the
        categories in order, {"sex": ["f", "m"]}.
    fill: what an empty cell among numbers becomes: "mean", a number, or {"age": "mean", "bmi": 25}.
    missing: further cells of features that count as empty: ["-9"], or {"chol": [0]}.
    mark_missing: the features that get a further input, which is 1 for an empty cell. True: those
        that have empty cells.
    standardize: the features to scale to mean 0 and deviation 1: True for all numbers, ["age"], or
        with the mean and the deviation, {"age": (60, 10)}.
    like: the training data, their ``encoding``, or a file such as ``model.encoding.json``. The
        table gets the same features, categories and means, and without ``classes`` the same
        classes.
    delimiter, decimal, encoding: such as ";", "," and "cp1252"; default: found in the file.
    sheet: the workbook's sheet. Default: the sheet that has the columns.
    names: the names of all columns, in order, if the table has no header.
    target_kind: "classes" or "numbers". Default: numbers if each cell is a number such as
        ``1,234.5`` or ``5 kg``, or true or false. Codes such as ``007`` and words are classes.
    class_order: "value" sorts classes that are numbers as 1, 2, 10, and "text" as 1, 10, 2.
    drop_rows_with: cells such as ["", "NA"]. A row is left out if a column that is read has one.
        With {"ward": [""]}, only this column counts.
    keep_index: whether row numbers and pandas' index are features.
    keep_totals: whether rows that look like totals are examples.
    files: the files to read in a folder, as patterns: "*.xlsx", or "!notes.csv" to leave one out.
        Default: the .csv and .tsv files; if there are none, packed tables; or else workbooks.
    by_file: whether each file of a folder is a client. Default: yes, unless ``client`` is given or
        the files are pieces of one table, as Spark and Dask save them.

    The file may be packed (.gz, .zip). A title, comments, empty rows and rows of totals are left
    out. ``ClientData.understood`` names them, and warns of cells that can have two meanings.
    x has shape (rows, inputs), float32. Raises: UserError.
    """
    request = EncodingRequest(
        categories=categories,
        fill=fill,
        missing=missing,
        mark_missing=mark_missing,
        standardize=standardize,
        like=like,
    )
    wanted = ColumnRequest(
        target=target,
        client=client,
        group=group,
        time=time,
        features=request.features(features),
        classes=classes,
        decimal=decimal,
        target_kind=target_kind,
        class_order=class_order,
        drop_rows_with=drop_rows_with,
        keep_index=keep_index,
        keep_totals=keep_totals,
        is_like=like is not None,
    )

    def read(file: Path) -> Sheet:
        from fluffle.worker.files.formats import Format, sheet_in

        named = [name for name in wanted.named if name not in source.cells_in_path(file)]
        form = Format(delimiter, encoding, sheet, names)
        return sheet_in(file, named, form, is_alone=file == Path(path))

    source = _source(Path(path), _TABLES, wanted, files, by_file)
    data = _read_files(source, wanted, request, read)
    given: dict[str, Any] = {"delimiter": delimiter, "encoding": encoding, "sheet": sheet}
    if names is not None:
        given |= {"names": tuple(map(str, names)), "targets": tuple(wanted.targets)}
    if data.format is not None:
        given |= data.format.model_dump(exclude_defaults=True)
    return replace(data, format=TableFormat(**given)) if any(given.values()) else data


@remembered
def read_parquet(
    path: str | Path,
    *,
    target: str | Sequence[str],
    client: str | None = None,
    group: str | None = None,
    time: str | None = None,
    features: Sequence[str] | None = None,
    classes: Sequence[str] | None = None,
    categories: Categories = (),
    fill: Fill | None = None,
    missing: Missing = (),
    mark_missing: Marks = False,
    standardize: Standardize = False,
    like: Like | None = None,
    decimal: str | None = None,
    target_kind: TargetKind | None = None,
    class_order: ClassOrder = "value",
    drop_rows_with: Dropped = (),
    keep_index: bool = False,
    keep_totals: bool = False,
    files: str | Sequence[str] | None = None,
    by_file: bool | None = None,
) -> ClientData:
    """Reads Parquet files as ``read_csv`` reads CSV files.

    A folder may be partitioned, as in ``site=north/part-0.parquet``. Without ``client``, each
    subfolder is then a client.
    """
    request = EncodingRequest(
        categories=categories,
        fill=fill,
        missing=missing,
        mark_missing=mark_missing,
        standardize=standardize,
        like=like,
    )
    wanted = ColumnRequest(
        target=target,
        client=client,
        group=group,
        time=time,
        features=request.features(features),
        classes=classes,
        decimal=decimal,
        target_kind=target_kind,
        class_order=class_order,
        drop_rows_with=drop_rows_with,
        keep_index=keep_index,
        keep_totals=keep_totals,
        is_like=like is not None,
    )

    def read(file: Path) -> Sheet:
        from fluffle.worker.files.parquet import read_sheet

        return read_sheet(file)

    return _read_files(_source(Path(path), _PARQUET, wanted, files, by_file), wanted, request, read)


def read_frame(
    frame: Any,
    *,
    target: str | Sequence[str],
    client: str | None = None,
    group: str | None = None,
    time: str | None = None,
    features: Sequence[str] | None = None,
    classes: Sequence[str] | None = None,
    categories: Categories = (),
    fill: Fill | None = None,
    missing: Missing = (),
    mark_missing: Marks = False,
    standardize: Standardize = False,
    like: Like | None = None,
    decimal: str | None = None,
    target_kind: TargetKind | None = None,
    class_order: ClassOrder = "value",
    drop_rows_with: Dropped = (),
    keep_index: bool = False,
    keep_totals: bool = False,
) -> ClientData:
    """Reads a data frame of pandas, Polars or Arrow as ``read_csv`` reads a file.

    None and NaN are empty cells. The index of pandas is not a column.
    """
    request = EncodingRequest(
        categories=categories,
        fill=fill,
        missing=missing,
        mark_missing=mark_missing,
        standardize=standardize,
        like=like,
    )
    wanted = ColumnRequest(
        target=target,
        client=client,
        group=group,
        time=time,
        features=request.features(features),
        classes=classes,
        decimal=decimal,
        target_kind=target_kind,
        class_order=class_order,
        drop_rows_with=drop_rows_with,
        keep_index=keep_index,
        keep_totals=keep_totals,
        is_like=like is not None,
    )
    with needs("data", "reading tables needs pyarrow"):
        from fluffle.worker.files.frame_sheet import SOURCE, frame_sheet
    name = Path(SOURCE)
    source = _Source(name, Choice([name], [], []), client)
    data = _read(source, wanted, request, lambda _: frame_sheet(frame))
    JOURNAL.add(f"{SOURCE} of {len(data.y):,} rows", len(data.y), description_of(data.examples))
    return data


class _Source(NamedTuple):
    """The files to read, and what names their clients."""

    path: Path
    choice: Choice
    #: The column that names the clients, or None.
    client: str | None
    #: Whether each file is a client.
    by_file: bool = False

    def cells_in_path(self, file: Path) -> dict[str, str]:
        return cells_in_path(file, self.path)


def _source(
    path: Path,
    formats: Sequence[Sequence[str]],
    wanted: ColumnRequest,
    files: str | Sequence[str] | None,
    by_file: bool | None,
) -> _Source:
    """Chooses the files, and decides what names their clients. Raises: UserError."""
    if by_file and wanted.client is not None:
        raise UserError("by_file=True and client= both name the clients. Omit one of them.")
    if not path.is_dir():
        if files is not None and path.exists():
            raise UserError(f"{path} is not a folder. Omit files=")
        return _Source(path, Choice([path], [], []), wanted.client, bool(by_file))
    patterns = Patterns.of(files)
    try:
        choice = choose_files(path, inside(path), formats, patterns)
    except UserError:
        choice = choose_files(path, [*partitioned_paths(path)], formats, patterns)
    if wanted.client is not None or by_file is not None:
        parts = [] if patterns.included or by_file else parts_of_data_set(choice.files)
        if parts:
            names = " and ".join(part.name for part in parts)
            choice.doubts.append(f"{names} are read together. To read only one, name it in files=")
        return _Source(path, choice, wanted.client, bool(by_file))
    in_path = cells_in_path(choice.files[0], path)
    columns = [name for name in in_path if name not in wanted.named]
    if len(columns) > 1:
        raise UserError(
            f"{path} is partitioned by {' and '.join(columns)}. Name the clients' column in "
            "client=, or write by_file=False if there are no clients."
        )
    if in_path:
        return _Source(path, choice, next(iter(columns), None))
    if not patterns.included:
        check_clients(choice.files, read_each_part)
    are_pieces = all(_PIECE.fullmatch(stem_of(file)) for file in choice.files)
    return _Source(path, choice, None, by_file=not are_pieces)


class _Part(NamedTuple):
    """The examples of one file."""

    file: Path
    #: The features before they are encoded.
    x: NDArray[np.float32]
    y: NDArray[Any]
    clients: NDArray[np.str_]
    #: The unit of each column that has a number, or "".
    units: dict[str, str]
    #: Empty without such a column.
    groups: NDArray[np.str_]
    times: NDArray[np.str_]

    @property
    def has_words(self) -> bool:
        return self.y.dtype.kind == "U"


@dataclass
class _Reading:
    """The examples of the files that are read so far, and what the user must know about them."""

    request: EncodingRequest
    has_several_files: bool
    #: All further files must have the first file's features.
    features: Features | None = None
    #: For each column, the first file that has a number in it.
    first_with: dict[str, _Part] = field(default_factory=dict)
    parts: list[_Part] = field(default_factory=list)
    doubts: list[str] = field(default_factory=list)
    #: The number of rows, lines and sheets that are left out, by kind.
    rows_left_out: Counter[str] = field(default_factory=Counter)
    #: For each description of columns that are left out: the number of files that have them.
    columns_left_out: Counter[str] = field(default_factory=Counter)
    #: As ``FileTable.missing``, by ``same_name`` of the column.
    missing: Counter[str] = field(default_factory=Counter)
    format: TableFormat | None = None
    unread: tuple[str, ...] = ()

    def add(self, file: Path, table: FileTable) -> None:
        """Read the examples of a file. Raises: UserError."""
        wanted = table.wanted
        own_features, left_out = table.features(self._may_be_empty)
        if self.features is None:
            if not own_features:
                raise UserError(
                    f"{file} has no column from which a model can learn {some(wanted.targets)}. "
                    "Name one in features=[…]."
                )
            self.features = Features(self.request.rules(own_features, str(file)))
        known = set(map(same_name, self.features.names))
        left_out += [f"column {name}" for name in own_features if same_name(name) not in known]
        self.parts.append(_part(table, self.features, file))
        self.unread = tuple(table.unread)
        if table.has_decimal_comma:
            self.format = TableFormat(decimal=",", delimiter="," if table.sheet.mark else None)
        elif wanted.decimal:
            self.format = TableFormat(decimal=wanted.decimal)
        self.doubts += table.doubts
        self.rows_left_out.update(+table.left_out)
        self.columns_left_out.update(left_out)
        for name, count in table.missing.items():
            self.missing[same_name(name)] += count
        _check_same_kind(wanted, self.parts[0], self.parts[-1])
        for name in self.parts[-1].units:
            first = self.first_with.setdefault(name, self.parts[-1])
            _check_same_unit(wanted, name, first, self.parts[-1])

    def _may_be_empty(self, column: str) -> bool:
        """One client may never have measured what the others have."""
        is_filled = self.request.fill is not None and not isinstance(self.request.fill, Mapping)
        return self.request.names(column) or (is_filled and self.has_several_files)

    def units(self) -> dict[str, str]:
        """Returns the unit of each column that has one."""
        return {name: unit for name, part in self.first_with.items() if (unit := part.units[name])}

    def left_out(self) -> Iterator[str]:
        """Yields the rows and columns that are left out, such as ``2 empty rows``."""
        for kind, count in self.rows_left_out.items():
            if kind.startswith("sheet "):
                yield kind
            else:
                # The plural of "row of units" is "rows of units", and of "empty row" "empty rows".
                yield several(
                    count, kind, re.sub(r"(?<=^row)\b|(?<=^line)\b|$", "s", kind, count=1)
                )
        for columns, count in self.columns_left_out.items():
            yield f"{columns} in {count} files" if count > 1 else columns


def _read_files(
    source: _Source, wanted: ColumnRequest, request: EncodingRequest, read: Callable[[Path], Sheet]
) -> ClientData:
    """As ``_read``, for a path that may be missing."""
    if not (is_made_up(source.path) and wanted.features):
        return _read(source, wanted, request, read)
    rules = request.rules(wanted.features, str(source.path))
    classes = wanted.classes or request.classes
    return _read(
        source, wanted, request, lambda _: made_up_sheet(wanted, classes, rules), is_real=False
    )


def _read(
    source: _Source,
    wanted: ColumnRequest,
    request: EncodingRequest,
    read: Callable[[Path], Sheet],
    is_real: bool = True,
) -> ClientData:
    """Reads the files, and joins their examples. is_real: False if the rows are made up."""
    path = source.path
    files = source.choice.files
    wanted = replace(wanted, client=source.client)
    if request.classes and wanted.may_take_classes:
        wanted = replace(wanted, classes=request.classes, has_classes_of_like=True)
    check_declared("columns", 'features=["age", "stay"]', wanted.features, path)
    with needs("data", "reading tables needs pyarrow"):
        from fluffle.worker.files.columns import FileTable
        from fluffle.worker.files.formats import opened
    reading = _Reading(request, len(files) > 1, doubts=[*source.choice.doubts])
    without_rows: dict[Path, NoRows] = {}
    for file in files:
        try:
            sheet = _with_columns(opened(file, read), source.cells_in_path(file))
            reading.add(file, FileTable(str(file), sheet, wanted))
        except NoRows as error:
            without_rows[file] = error
    if reading.features is None or not reading.parts:
        raise without_rows[files[0]]
    data = _joined(source, wanted, reading)
    features = reading.features.names
    units = reading.units()
    about_columns = [*_doubts_about_columns(wanted, reading.features, data)]
    encoded = reading.features.encoded(data.x, units, path)
    left_out = [*reading.left_out(), *passed_over(source.choice.left_out)]
    if source.by_file:
        reading.doubts += doubts_about_empty([*map(stem_of, without_rows)])
    elif without_rows:
        left_out.append(f"{several(len(without_rows), 'file')} without rows")
    if encoded is not None:
        about_columns = [*_doubts_about_encoding(encoded, path), *about_columns]
        data = replace(data, x=encoded.table.inputs(encoded.encoding), encoded=encoded)
    data = replace(data, columns=encoded.encoding.inputs if encoded else tuple(features))
    about_clients = doubts_about_clients(description_of(data.examples), data.x, data.owners)
    doubts = shortened([*about_columns, *reading.doubts, *_copies(reading.parts), *about_clients])
    facts = [several(len(reading.parts), "file")] if path.is_dir() else []
    facts += _facts(wanted, features, data, units)
    facts += facts_about(encoded) if encoded else ()
    return replace(
        data,
        understood=line(path.resolve().name, [*facts, *doubts], left_out) if is_real else "",
        doubts=doubts,
        checksum=None if encoded else checksum_of(data.x),
        missing=tuple(
            (name, count)
            for name in (*features, *wanted.targets)
            if (count := reading.missing[same_name(name)])
        ),
        columns_are_listed=wanted.features is not None,
        targets=() if isinstance(wanted.target, str) else tuple(wanted.targets),
        units=tuple(sorted(f"{name} in {unit}" for name, unit in units.items())),
    )


def _joined(source: _Source, wanted: ColumnRequest, reading: _Reading) -> ClientData:
    """Joins the files' examples, and numbers their classes and clients. Raises: UserError."""
    parts = reading.parts
    path = str(source.path)
    y = np.concatenate([part.y for part in parts])
    assert reading.features is not None
    dropping = partial(to_drop, wanted, reading.features.rules)
    classes: tuple[str, ...] = ()
    if parts[0].has_words:
        if wanted.classes is None and wanted.target_kind is None:
            reading.doubts += doubts_about(wanted.targets[0], y, "class", dropping)
        if wanted.has_classes_of_like:
            _check_like_classes(y, wanted, path)
        y, classes = numbered(
            y, wanted.classes, path, target=str(wanted.target), order=wanted.class_order
        )
    elif y.dtype.kind == "f":  # some files have only whole numbers
        y = y.astype(np.float32)
    clients = None
    if wanted.client is not None or source.by_file:
        clients = np.concatenate([part.clients for part in parts])
    if wanted.client is not None and clients is not None:
        clients = without_point_zero(clients)
        reading.doubts += doubts_about(wanted.client, clients, "client", dropping)
    x = np.concatenate([part.x for part in parts])
    times = np.concatenate([part.times for part in parts])
    return replace(
        ClientData.by_name(x, y, clients, path, classes),
        groups=np.concatenate([part.groups for part in parts]) if wanted.group else None,
        times=as_times(times, f"{path}, column {wanted.time!r}") if wanted.time else None,
        format=reading.format,
        unread=reading.unread,
    )


def _check_like_classes(y: NDArray[np.str_], wanted: ColumnRequest, path: str) -> None:
    """Raises: UserError for a class that the training data lack."""
    known = wanted.classes or ()
    if others := [name for name in np.unique(y).tolist() if name not in known]:
        raise UserError(
            f"{path}: {wanted.target} has the class {others[0]!r}, but like= has only "
            f"{some(known)}. Correct it, or add it to classes=[…] of the training data. For "
            'another kind of target, write classes=[…] or target_kind="numbers" here.'
        )


def _copies(parts: Sequence[_Part]) -> Iterator[str]:
    """Yields a warning for each file that has the same rows as an earlier file."""
    file_with: dict[int, Path] = {}
    for part in parts:
        if len(parts) > 1 and len(part.y) >= _COPIED:
            original = file_with.setdefault(hash((part.x.tobytes(), part.y.tobytes())), part.file)
            if original != part.file:
                yield f"{part.file.name} has the same rows as {original.name}"


def _check_same_kind(wanted: ColumnRequest, first: _Part, part: _Part) -> None:
    """Check that a file has the first file's kind of target. Raises: UserError."""
    if part.has_words != first.has_words:
        with_numbers, with_words = sorted((first, part), key=lambda read: read.has_words)
        raise UserError(
            f"column {wanted.target!r} contains words in {with_words.file}, but numbers in "
            f'{with_numbers.file}. If the cells are classes, add target_kind="classes".'
        )


def _check_same_unit(wanted: ColumnRequest, name: str, first: _Part, part: _Part) -> None:
    """Check that a column has the same unit in two files. Raises: UserError."""
    first_unit = first.units[name] or "none"
    unit = part.units[name] or "none"
    if unit != first_unit:
        remedy = "list the other columns in features=[…]"
        if name in wanted.targets:
            remedy = 'add target_kind="classes" if the cells are classes'
        raise UserError(
            f"column {name!r} has the unit {first_unit} in {first.file}, but {unit} in "
            f"{part.file}. Use one unit, or {remedy}."
        )


def _facts(
    wanted: ColumnRequest, features: Sequence[str], data: ClientData, units: Mapping[str, str]
) -> Iterator[str]:
    """Yields the parts of ``ClientData.understood`` that describe the examples."""
    yield several(len(data.y), "row")
    learnt = [f"{name} in {units[name]}" if name in units else name for name in features]
    yield f"{'feature' if len(features) == 1 else 'features'} {some(learnt)}"
    if data.classes:
        kind = numbers_of(data.classes)
    elif data.y.dtype.kind == "i":
        kind = f"whole numbers from {data.y.min()} to {data.y.max()}"
    else:
        kind = "a number" if isinstance(wanted.target, str) else "numbers"
    if unit := units.get(wanted.targets[0]):
        kind += f", in {unit}"
    yield f"target {some(wanted.targets)} ({kind})"
    if data.owners is not None:
        yield f"{several(len(data.clients), 'client')} by {wanted.client or 'file'}"
    if data.groups is not None:
        yield f"{several(len({*data.groups.tolist()}), 'group')} by {wanted.group}"


def _doubts_about_encoding(encoded: Encoded, path: Path) -> Iterator[str]:
    is_part = path.is_file() or PART.fullmatch(path.name)
    parts = PART.findall(path.name) if is_part else []
    if encoded.table.learns and parts and not parts[-1].lower().startswith("train"):
        yield (
            "the encoding comes from this table. If these are test examples, read them with "
            "like=train"
        )
    yield from doubts_about_words(encoded)


def _doubts_about_columns(
    wanted: ColumnRequest, features: Features, data: ClientData
) -> Iterator[str]:
    """Yields warnings about columns that are probably not meant as features or as the target."""
    remedy = "choose other columns with features=[…]"
    for rule, column in zip(features.rules, data.x.T, strict=True):
        name = rule.column.name
        if isinstance(wanted.target, str) and is_code_of(column, data.y):
            yield (
                f"{name} has one value for each value of {wanted.target}. If it is a copy of "
                f"the target, {remedy}"
            )
        if rule.column.categories is not None:
            if len(column) >= _FEW and 2 * len(np.unique(column)) > len(column):
                yield f"almost every row has its own category of {name}. If it is a name, {remedy}"
        elif wanted.features is None and not wanted.keep_index and counts_rows(column):
            yield f"{name} goes up by 1 from row to row. If it is a row number, {remedy}"
    if data.classes and len(data.y) >= _FEW and 2 * len(np.unique(data.y)) > len(data.y):
        yield f"almost every row has its own class of {wanted.target}. Check the target"


def _part(table: FileTable, features: Features, file: Path) -> _Part:
    wanted = table.wanted
    x, units = features.read(table)
    if isinstance(wanted.target, str):
        y, units[wanted.target] = table[wanted.target].target()
    else:
        y = np.empty((len(x), len(wanted.targets)), np.float32)
        for index, name in enumerate(wanted.targets):
            y[:, index], units[name] = table[name].numbers()
    clients, groups, times = (
        table[name].identifiers(kind) if name else np.array([], np.str_)
        for kind, name in (
            ("client", wanted.client),
            ("group", wanted.group),
            ("time", wanted.time),
        )
    )
    if not wanted.client:
        clients = np.full(len(y), stem_of(file))
    return _Part(file, x, y, clients, units, groups, times)


def _with_columns(sheet: Sheet, cells: Mapping[str, str]) -> Sheet:
    """Returns the sheet with further columns, in which all rows have the same cell."""
    import pyarrow as pa

    for name, cell in cells.items():
        if name not in sheet.names:
            sheet.names.append(name)
            sheet.columns.append(pa.chunked_array([pa.repeat(cell, len(sheet.columns[0]))]))
            sheet.from_folders |= {name}
    return sheet
