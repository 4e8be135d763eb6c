"""Reads the examples of one or several tables, and joins them."""

import re
from bisect import bisect
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from fluffle.schemas import UserError
from fluffle.schemas.metadata.table_encoding import TableFormat
from fluffle.worker.data.alignment import description_of
from fluffle.worker.data.client_data import ClientData, empty_client_warnings
from fluffle.worker.data.column_summaries import client_skew_warnings
from fluffle.worker.data.date_parsing import UnlikeTimes, as_single_times, as_times, time_warnings
from fluffle.worker.data.declared_classes import encode_classes, numbering_warnings
from fluffle.worker.data.description import checksum_of
from fluffle.worker.data.growing_rows import growing_rows
from fluffle.worker.data.reading_context import check_declared, note_taken_columns, reads_by_patient
from fluffle.worker.files.folder_listing import stem_of
from fluffle.worker.files.reading_summary import (
    condense_warnings,
    format_count,
    format_names,
    format_skipped,
    line,
)
from fluffle.worker.files.table_formats.dispatch import read_or_refuse
from fluffle.worker.files.table_formats.sheet import ColumnRequest, NoRows, Sheet, column_key
from fluffle.worker.files.table_parsing.column_values import BadCell, ColumnReader, as_floats
from fluffle.worker.files.table_parsing.encoding_arguments import EncodingRequest
from fluffle.worker.files.table_parsing.error_hints import drop_rows_hint
from fluffle.worker.files.table_parsing.feature_choice import choose_features
from fluffle.worker.files.table_parsing.features import Features
from fluffle.worker.files.table_parsing.file_table import FileTable
from fluffle.worker.files.table_parsing.name_warnings import name_warnings, without_point_zero
from fluffle.worker.files.table_parsing.source_files import TableSource, client_of
from fluffle.worker.files.table_parsing.target_column import TargetColumn
from fluffle.worker.files.table_parsing.warnings import (
    class_code_warnings,
    column_warnings,
    encoding_warnings,
    facts_about_encoding,
    facts_about_examples,
    group_warnings,
)
from fluffle.worker.files.unreadable import Unreadable

#: With fewer rows, two files often happen to have the same rows.
_COPIED = 3
#: With more different bad cells, a growing file has another form. Each costs a further reading.
_BAD_CELLS = 20


class _Part(NamedTuple):
    """The examples of one file."""

    file: Path
    #: The features before they are encoded.
    x: NDArray[Any]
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
    #: As ``FileTable.missing``, by ``column_key`` of the column.
    missing: Counter[str] = field(default_factory=Counter)
    format: TableFormat | None = None
    unread: tuple[str, ...] = ()

    def add(self, file: Path, table: FileTable) -> None:
        """Read the examples of a file."""
        wanted = table.wanted
        own_features, left_out, unread = choose_features(table, self._may_be_empty)
        if self.features is None:
            if not own_features:
                raise UserError(
                    f"{file} has no column from which a model can learn "
                    f"{format_names(wanted.targets)}. Name one in features=[…]."
                )
            self.features = Features(self.request.rules(own_features, str(file)))
        known = set(map(column_key, self.features.names))
        left_out += [f"column {name}" for name in own_features if column_key(name) not in known]
        self.parts.append(_readable_part(table, self.features, file))
        self.unread = tuple(unread)
        if decimal := "," if table.has_decimal_comma else wanted.decimal:
            self.format = TableFormat(decimal=decimal, delimiter=table.sheet.delimiter)
        if wanted.decimal == "," and table.sheet.mark == ".":
            self.doubts += table.thousands_warnings(",")
        self.doubts += table.doubts
        self.rows_left_out.update(+table.left_out)
        self.columns_left_out.update(left_out)
        for name, count in table.missing.items():
            self.missing[column_key(name)] += count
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
                yield format_count(
                    count, kind, re.sub(r"(?<=^row)\b|(?<=^line)\b|$", "s", kind, count=1)
                )
        for columns, count in self.columns_left_out.items():
            yield f"{columns} in {count} files" if count > 1 else columns


def read_tables(
    source: TableSource,
    wanted: ColumnRequest,
    request: EncodingRequest,
    read: Callable[[Path], Sheet],
) -> ClientData:
    """Reads the files, and joins their examples."""
    files = source.choice.files
    wanted = replace(wanted, client=source.client)
    if reads_by_patient():  # the features are listed, so no other column needs a look
        wanted = replace(wanted, keep_index=True)
    if request.classes and wanted.may_take_classes:
        wanted = replace(wanted, classes=request.classes, has_classes_of_like=True)
    check_declared("columns", 'features=["age", "stay"]', wanted.features, source.path)
    reading = _Reading(request, len(files) > 1, doubts=[*source.choice.doubts])
    without_rows: dict[Path, NoRows] = {}
    unreadable = Unreadable("file")
    for file in files:
        with unreadable.left_out():
            try:
                sheet = _with_columns(read_or_refuse(file, read), source.cells_in_path(file))
                reading.add(file, FileTable(str(file), sheet, wanted))
            except NoRows as error:
                without_rows[file] = error
    unreadable.check_rest(len(reading.parts))
    reading.doubts[:0] = unreadable.warnings
    if reading.features is None or not reading.parts:
        raise without_rows[files[0]]
    return _finalise_examples(
        _join_files(source, wanted, reading), source, wanted, reading, [*without_rows]
    )


def _finalise_examples(
    data: ClientData,
    source: TableSource,
    wanted: ColumnRequest,
    reading: _Reading,
    without_rows: list[Path],
) -> ClientData:
    """Returns the examples with encoded features, and with what the user must know about them."""
    assert reading.features is not None
    path = source.path
    features = reading.features.names
    if wanted.features is None:
        note_taken_columns(features)
    units = reading.units()
    files = np.repeat(range(len(reading.parts)), [len(part.y) for part in reading.parts])
    about_columns = [*column_warnings(wanted, reading.features.rules, data, files)]
    encoded = reading.features.encoded(data.x, units, path)
    left_out = [*reading.left_out(), *format_skipped(source.choice.left_out)]
    if source.by_file:
        reading.doubts += empty_client_warnings([*map(stem_of, without_rows)])
    elif without_rows:
        left_out.append(f"{format_count(len(without_rows), 'file')} without rows")
    if encoded is not None:
        about_columns = [*encoding_warnings(encoded, path), *about_columns]
        data = replace(data, x=encoded.table.inputs(encoded.encoding), encoded=encoded)
    data = replace(data, columns=encoded.encoding.inputs if encoded else tuple(features))
    about_clients = client_skew_warnings(description_of(data.examples), data.x, data.owners)
    doubts = condense_warnings(
        [*about_columns, *reading.doubts, *_duplicate_warnings(reading.parts), *about_clients]
    )
    facts = [format_count(len(reading.parts), "file")] if path.is_dir() else []
    facts += facts_about_examples(wanted, features, data, units)
    facts += facts_about_encoding(encoded) if encoded else ()
    return replace(
        data,
        understood=line(path.resolve().name, [*facts, *doubts], left_out),
        doubts=doubts,
        checksum=None if encoded else checksum_of(data.x),
        missing=tuple(
            (name, count)
            for name in (*features, *wanted.targets)
            if (count := reading.missing[column_key(name)])
        ),
        columns_are_listed=wanted.features is not None,
        targets=() if isinstance(wanted.target, str) else tuple(wanted.targets),
        units=tuple(sorted(f"{name} in {unit}" for name, unit in units.items())),
    )


def _join_files(source: TableSource, wanted: ColumnRequest, reading: _Reading) -> ClientData:
    """Joins the files' examples, and numbers their classes and clients."""
    parts = reading.parts
    path = str(source.path)
    y = np.concatenate([part.y for part in parts])
    assert reading.features is not None
    dropping = partial(drop_rows_hint, wanted, reading.features.rules)
    classes: tuple[str, ...] = ()
    if parts[0].has_words:
        if wanted.classes is None and wanted.target_kind is None:
            reading.doubts += name_warnings(wanted.targets[0], y, "class", dropping)
        if wanted.has_classes_of_like:
            _check_like_classes(y, wanted, path)
        y, classes = encode_classes(
            y, wanted.classes, path, target=str(wanted.target), order=wanted.class_order
        )
        if wanted.classes is None:
            present = [classes[number] for number in np.unique(y)]
            reading.doubts += numbering_warnings(present, classes, wanted.class_order, "like=train")
    elif y.dtype.kind == "f":  # some files have only whole numbers
        y = as_floats(y)
    is_open = reads_by_patient() and wanted.may_take_classes and wanted.target_kind is None
    if is_open and not (y % 1).any() and np.abs(y).max() < 2**63:
        y = y.astype(np.int64)  # the task's code may rely on the dtype of a simulation
    clients = None
    if wanted.client is not None or source.by_file:
        clients = np.concatenate([part.clients for part in parts])
    if wanted.client is not None and clients is not None:
        clients = without_point_zero(clients)
        reading.doubts += name_warnings(wanted.client, clients, "client", dropping)
    x = np.concatenate([part.x for part in parts])
    times = None
    if wanted.time and reads_by_patient():
        times = as_single_times(np.concatenate([part.times for part in parts]), wanted.time_format)
    elif wanted.time:
        texts = np.concatenate([part.times for part in parts])
        times = _times_of(parts, texts, wanted)
        reading.doubts += time_warnings(texts, times, wanted.time, wanted.time_format)
    data = replace(
        ClientData.by_name(x, y, clients, path, classes),
        groups=np.concatenate([part.groups for part in parts]) if wanted.group else None,
        shared_groups=wanted.shared_groups,
        times=times,
        format=reading.format,
        unread=reading.unread,
    )
    reading.doubts += class_code_warnings(wanted, data)
    reading.doubts += group_warnings(wanted, data, dropping)
    return data


def _times_of(
    parts: Sequence[_Part], texts: NDArray[np.str_], wanted: ColumnRequest
) -> NDArray[Any]:
    """Raises: UserError that names the first file whose times do not fit those before it."""

    def read(files: int) -> NDArray[Any]:
        count = sum(len(part.times) for part in parts[:files])
        source = f"{parts[files - 1].file}, column {wanted.time!r}"
        return as_times(texts[:count], source, wanted.time_format)

    def is_refused(files: int) -> bool:
        try:
            read(files)
        except UnlikeTimes:
            return True
        except UserError:  # a later file may show which part is the day
            return False
        return False

    try:
        return read(len(parts))
    except UnlikeTimes:
        files = bisect(range(1, len(parts)), False, key=is_refused) + 1
    if files > 1:
        raise UserError(
            f"{parts[files - 1].file}, column {wanted.time!r}: not all times are written like "
            f"{str(texts[0])!r} in {parts[0].file.name}. Write them in the same way in all files."
        )
    return read(1)


def _check_like_classes(y: NDArray[np.str_], wanted: ColumnRequest, path: str) -> None:
    """Raises: UserError for a class that the training data lack."""
    known = wanted.classes or ()
    if others := [name for name in np.unique(y).tolist() if name not in known]:
        raise UserError(
            f"{path}: {wanted.target} has the class {others[0]!r}, but like= has only "
            f"{format_names(known)}. Correct it, or add it to classes=[…] of the training data. "
            "For "
            'another kind of target, write classes=[…] or target_kind="numbers" here.'
        )


def _duplicate_warnings(parts: Sequence[_Part]) -> Iterator[str]:
    """Yields a warning for each file that has the same rows as an earlier file."""
    file_with: dict[int, Path] = {}
    for part in parts:
        if len(parts) > 1 and len(part.y) >= _COPIED:
            original = file_with.setdefault(hash((part.x.tobytes(), part.y.tobytes())), part.file)
            if original != part.file:
                yield f"{part.file.name} has the same rows as {original.name}"


def _check_same_kind(wanted: ColumnRequest, first: _Part, part: _Part) -> None:
    """Check that a file has the first file's kind of target."""
    if part.has_words != first.has_words:
        with_numbers, with_words = sorted((first, part), key=lambda read: read.has_words)
        raise UserError(
            f"column {wanted.target!r} contains words in {with_words.file}, but numbers in "
            f"{with_numbers.file}. If they mean the same, write the same codes in all files. "
            'If each is a class of its own, add target_kind="classes".'
        )


def _check_same_unit(wanted: ColumnRequest, name: str, first: _Part, part: _Part) -> None:
    """Check that a column has the same unit in two files."""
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


def _readable_part(table: FileTable, features: Features, file: Path) -> _Part:
    """If the file grows at a site, leaves out bad rows, so that they do not hold up good ones."""
    growing = growing_rows()
    if growing is None or not growing.was_read_before:
        return _part(table, features, file)
    count, doubts = len(table.rows), [*table.doubts]
    errors: list[BadCell] = []
    while True:
        try:
            part = _part(table, features, file)
            break
        except BadCell as error:
            errors.append(error)
            table.rows, table.doubts = error.other_rows(table), [*doubts]
            if len(errors) > _BAD_CELLS or 2 * len(table.rows) < count:
                raise errors[0] from None
    if bad := count - len(table.rows):
        table.doubts.append(f"{format_count(bad, 'bad row')} left out, first {errors[0]}")
    growing.bad_rows[str(file)] = bad
    return part


def _part(table: FileTable, features: Features, file: Path) -> _Part:
    wanted = table.wanted
    x, units = features.read(table)
    if isinstance(wanted.target, str):
        y, units[wanted.target] = TargetColumn.named(table, wanted.target).read()
    else:
        targets = [ColumnReader.named(table, name).numbers() for name in wanted.targets]
        y = np.stack([one.array for one in targets], axis=1)
        units |= {name: one.unit for name, one in zip(wanted.targets, targets, strict=True)}
    clients, groups, times = (
        ColumnReader.named(table, name).identifiers(kind) if name else np.array([], np.str_)
        for kind, name in (
            ("client", wanted.client),
            ("group", wanted.group),
            ("time", wanted.time),
        )
    )
    if not wanted.client:
        clients = np.full(len(y), client_of(file))
    return _Part(file, x, y, clients, units, groups, times)


def _with_columns(sheet: Sheet, cells: Mapping[str, str]) -> Sheet:
    """Returns the sheet with further columns, in which all rows have the same cell."""
    for name, cell in cells.items():
        if name not in sheet.names:
            sheet.names.append(name)
            sheet.columns.append(pa.chunked_array([pa.repeat(cell, len(sheet.columns[0]))]))
            sheet.from_folders |= {name}
    return sheet
