"""Reads a site's table as the columns that a study declares, and says how each of them fits.

No code of the study runs here, so a person can see the result before an approval.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fluffle.base.errors import printable
from fluffle.schemas import UserError
from fluffle.schemas.metadata.column_mapping import ColumnMapping, TableMapping
from fluffle.schemas.metadata.table_encoding import ColumnEncoding, Encoding
from fluffle.schemas.tables.columns import Columns, DeclaredColumn
from fluffle.worker.data.feature_encoding import RawTable, Rule
from fluffle.worker.data.groups import count_groups, merged_group_warnings
from fluffle.worker.data.reading_context import reads_by_patient
from fluffle.worker.data.spellings import category_indices, spelling_key
from fluffle.worker.files.reading_summary import format_count, format_names
from fluffle.worker.files.table_formats.dispatch import FormatOptions, read_or_refuse, sheet_in
from fluffle.worker.files.table_formats.parquet import is_parquet, read_sheet
from fluffle.worker.files.table_formats.sheet import column_key, only_features
from fluffle.worker.files.table_parsing.column_values import ColumnReader
from fluffle.worker.files.table_parsing.file_table import FileTable
from fluffle.worker.files.table_parsing.name_warnings import missing_name_warnings
from fluffle.worker.files.table_parsing.single_cells import SingleCells

#: A column may cost this share of the rows. More implausible values are no typing errors.
MAX_LEFT_OUT = 0.05
#: Where a reader's message begins to name arguments of read_csv that a mapping does not have.
_READERS_REMEDY = re.compile(r"\. [^.]*\b(features|categories|drop_rows_with|fill|group)=.*")

_Float = type[np.floating[Any]]


@dataclass(frozen=True)
class ColumnMatch:
    """One of the study's columns in a site's table."""

    column: DeclaredColumn
    #: For the site's people: what the column has, or why it does not fit.
    text: str
    #: Numbers, places of categories (NaN: empty), or names of groups. None: it does not fit.
    values: NDArray[Any] | None = None
    #: The rows that this column keeps out of the study.
    left_out: NDArray[np.intp] = field(default_factory=lambda: np.zeros(0, np.intp))
    #: For files: a line for each that cannot be used, and ``FileCells.figures``.
    faults: Sequence[str] = ()
    figures: Mapping[str, NDArray[np.float32]] = field(default_factory=dict)

    @property
    def fits(self) -> bool:
        """Whether the study can use the column."""
        return self.values is not None


@dataclass(frozen=True)
class TableMatch:
    """A site's table, as a study sees it."""

    file: Path
    columns: list[ColumnMatch]
    rows: int
    notes: list[str]
    #: Those of the notes that are warnings.
    doubts: Sequence[str] = ()

    @property
    def misfits(self) -> list[str]:
        """The study's names of the columns that do not fit."""
        return [one.column.name for one in self.columns if not one.fits]

    @property
    def kept(self) -> NDArray[np.intp]:
        """The rows that the study uses."""
        left_out = np.concatenate([one.left_out for one in self.columns])
        return np.delete(np.arange(self.rows), left_out)

    @property
    def verdict(self) -> str:
        """The result in one sentence."""
        if self.misfits:
            return f"{self.file} does not fit the study in {format_names(self.misfits)}."
        return f"{self.file} fits: the study uses {len(self.kept):,} of {self.rows:,} rows."

    def check(self) -> None:
        """Raises: UserError that explains the first column that does not fit."""
        for one in self.columns:
            if not one.fits:
                raise UserError(printable(f"{self.verdict} {one.column.name}: {one.text}", 1500))


def match_file(
    file: Path, columns: Columns, mapping: TableMapping | None, dtype: _Float = np.float32
) -> TableMatch:
    """Reads a table. Raises: UserError if the file is none."""
    mapping = mapping or TableMapping()
    names = [column.name for column in columns]
    table = open_table(file, mapping.own_names(names), mapping)
    fits = match_columns(table, columns, mapping, dtype)
    notes = [*notes_of(table), *undeclared_notes(mapping, names)]
    if mapping.table is not None:
        notes.append("the mapping's table is not used, because this study has no files")
    return TableMatch(file, fits, len(table.rows), notes, warnings_of(table))


def match_columns(
    table: FileTable,
    columns: Sequence[DeclaredColumn],
    mapping: TableMapping,
    dtype: _Float = np.float32,
) -> list[ColumnMatch]:
    """Returns how these columns of numbers, words or groups fit."""
    entries = {column.name: mapping.of(column.name) for column in columns}
    rules = {one.name: _rule(one, entries[one.name]) for one in columns}
    expected = [rule for name, rule in rules.items() if not entries[name].absent]
    table.use([rule for rule in expected if has_column(table, rule.column.name)])
    if reads_by_patient():
        read_declared_cells(table, columns, mapping)
    fits = []
    for column in columns:
        try:
            fits.append(_column_fit(table, column, entries[column.name], rules[column.name], dtype))
        except UserError as error:
            fits.append(ColumnMatch(column, _for_mapping(error)))
    return fits


def read_declared_cells(
    table: FileTable,
    columns: Sequence[DeclaredColumn],
    mapping: TableMapping,
    keys: Sequence[str] = (),
) -> None:
    """Leave only the rows whose cells can each be read by themselves. A second call changes
    nothing. keys: further columns of names.
    """
    rules = {one: _rule(one, mapping.of(one.name)) for one in columns}
    rules = {
        one: rule
        for one, rule in rules.items()
        if has_column(table, rule.column.name) and not mapping.of(one.name).absent
    }
    group = next((rule.column.name for one, rule in rules.items() if one.role == "group"), None)
    cells = SingleCells(table)
    cells.drop_totals(group, [w for rule in rules.values() for w in rule.column.categories or ()])
    for column, rule in rules.items():
        entry = mapping.of(column.name)
        if column.role == "group":
            cells.names(rule.column.name)
        elif column.range:
            unit = "" if entry.converts else column.unit
            cells.numbers(rule, unit, partial(_is_plausible, column.range, entry))
        else:
            cells.words(rule, [*(entry.codes or column.categories or ())])
        if not column.may_be_empty:
            cells.drop_notes(rule.column.name)
    for name in keys:
        cells.names(name)
    cells.finish()


def notes_of(table: FileTable) -> list[str]:
    """Returns the doubts about the cells that were read, and the rows that are no examples."""
    counts = [f"left out: {kind} ({count:,}×)" for kind, count in table.left_out.items()]
    return [*_doubts_of(table), *counts]


def warnings_of(table: FileTable) -> list[str]:
    """Returns the notes that are warnings, because they take the place of a refusal."""
    return _doubts_of(table) if reads_by_patient() else []


def _doubts_of(table: FileTable) -> list[str]:
    doubts = [_READERS_REMEDY.sub("", doubt) for doubt in table.doubts]
    return [one.replace("empty these cells", "add it to the mapping's missing") for one in doubts]


def undeclared_notes(mapping: TableMapping, names: Sequence[str]) -> Iterator[str]:
    """Yields a note if the mapping has other columns than these."""
    if others := [name for name in mapping.columns if name not in names]:
        yield f"the mapping also has {format_names(others)}, which this study does not declare"


def mapped_inputs(table: FileTable, like: Encoding, mapping: TableMapping) -> RawTable:
    """Returns all of a site's new rows in the study's codes and units."""
    if not all(one.range or one.categories for one in like.columns):
        raise UserError("mapping= needs the model of a study with task.columns.")
    columns = [
        DeclaredColumn.model_construct(
            name=one.name, range=one.range, categories=one.categories, may_be_empty=one.mark_missing
        )
        for one in like.columns
    ]
    entries = [(column, mapping.of(column.name)) for column in columns]
    table.use([_rule(column, entry) for column, entry in entries if not entry.absent])
    values = []
    for column, entry in entries:
        try:
            _check_entry(column, entry)
            values.append(_values(table, column, entry, np.float32))
        except UserError as error:
            raise UserError(f"{column.name}: {_for_mapping(error)}") from None
        if not column.may_be_empty and (empty := int(np.isnan(values[-1]).sum())):
            raise UserError(
                f"{column.name} is empty in {format_count(empty, 'row')} of {table.source}, but "
                "the model needs it. Fill these cells, or remove the rows."
            )
    words = tuple(column.categories or () for column in columns)
    return RawTable(np.column_stack(values), words, tuple(map(Rule, like.columns)))


def is_outside(values: NDArray[np.float32], low: float, high: float) -> NDArray[np.bool_]:
    """Returns which values are not within a range."""
    rounding = 1e-6 * max(abs(low), abs(high))  # of a converted value at the end of the range
    return (values < low - rounding) | (values > high + rounding)


def _for_mapping(error: UserError) -> str:
    remedy = ". If the cell stands for no value, add it to missing = […] in the mapping."
    return _READERS_REMEDY.sub(remedy, str(error))


def open_table(file: Path, names: list[str], mapping: TableMapping) -> FileTable:
    """Opens the table with these columns. Raises: UserError if the file is none."""
    if file.exists() and not file.is_file():
        raise UserError(f"{file} is no file. The study needs one table: name its file as the data.")
    form = FormatOptions(mapping.delimiter, mapping.encoding, mapping.sheet, None)
    if not is_parquet(file):
        sheet = read_or_refuse(file, partial(sheet_in, wanted=names, form=form, is_alone=True))
    elif any(form):
        raise UserError(f"The mapping's delimiter, encoding and sheet do not apply to {file}.")
    else:
        sheet = read_or_refuse(file, read_sheet)
    return FileTable(file.name, sheet, only_features((), mapping.decimal))


def has_column(table: FileTable, name: str) -> bool:
    """Returns whether the table has a column of this name, in any spelling."""
    return column_key(name) in map(column_key, table.sheet.names)


def _rule(column: DeclaredColumn, entry: ColumnMapping) -> Rule:
    """Returns a rule that takes empty cells, so that they can be counted."""
    words = None if column.range else (*entry.codes, *(column.categories or ()))
    name = entry.name or column.name
    return Rule(ColumnEncoding(name=name, categories=words, missing=entry.missing), ("fill",))


def _column_fit(
    table: FileTable, column: DeclaredColumn, entry: ColumnMapping, rule: Rule, dtype: _Float
) -> ColumnMatch:
    """Raises: UserError if the column does not fit."""
    _check_entry(column, entry)
    if entry.absent:
        return ColumnMatch(
            column, "absent: all cells count as empty", _values(table, column, entry, dtype)
        )
    name = rule.column.name
    if not has_column(table, name):
        advice = 'Write its name into the mapping, as name = "…".'
        if name != column.name:
            advice = "The mapping has this name. Correct it there, or use no mapping."
        raise UserError(
            f"the table has no column {name!r}. {advice} "
            f"The table has {format_names(table.sheet.names, 20)}."
        )
    if column.role == "group":
        groups = ColumnReader.named(table, name).identifiers("group")
        table.doubts += missing_name_warnings(name, groups, "group", None)
        if reads_by_patient():
            table.doubts += merged_group_warnings(groups)
        return ColumnMatch(column, f"{name}: {count_groups(groups):,} different", groups)
    values = _values(table, column, entry, dtype)
    text = f"{name}: {_summary(column, values)}"
    left_out, objection = _left_out(column, values)
    if objection and reads_by_patient() and len(left_out) < len(values):
        table.doubts.append(f"{text}. {objection[:-1]}")  # one patient may tip a share
    elif objection:
        raise UserError(f"{text}. {objection}")
    if len(left_out):
        text += f"; left out as empty or implausible: {format_count(len(left_out), 'row')}"
    return ColumnMatch(column, text, values, left_out)


def _values(
    table: FileTable, column: DeclaredColumn, entry: ColumnMapping, dtype: _Float
) -> NDArray[Any]:
    values = np.full(len(table.rows), np.nan, dtype)
    if not entry.absent:
        whole = ColumnReader.named(table, entry.name or column.name)
        has_value, cells = whole.present(_rule(column, entry))
        if has_value.any():
            values[has_value] = (
                _numbers(cells, column, entry, dtype)
                if column.range
                else _places(cells, column, entry)
            )
    return values


def _check_entry(column: DeclaredColumn, entry: ColumnMapping) -> None:
    if entry.absent and not column.may_be_empty:
        raise UserError("the mapping says absent, but the study needs this column's values.")
    if entry.path is not None:
        raise UserError("the mapping has a path, but the study has no files in this column.")
    if entry.converts and not column.range:
        raise UserError("the mapping converts numbers, but the study has none in this column.")
    if entry.missing and column.role == "group":
        raise UserError("the mapping has missing, but each row needs a group.")
    categories = column.categories or ()
    if wrong := [word for word in entry.codes.values() if word not in categories]:
        raise UserError(
            f"the mapping's codes lead to {wrong[0]!r}, but the study has "
            f"{format_names(categories) or 'no categories here'}. Write the site's code first."
        )


def _numbers(
    cells: ColumnReader, column: DeclaredColumn, entry: ColumnMapping, dtype: _Float
) -> NDArray[Any]:
    numbers, unit = cells.numbers(dtype)
    if (
        unit
        and column.unit
        and spelling_key(unit) != spelling_key(column.unit)
        and not entry.converts
    ):
        raise UserError(
            f"the cells have the unit {unit}, but the study has {column.unit}. Write divide_by or "
            "multiply_by into the mapping."
        )
    return _converted(numbers, entry)


def _converted(numbers: NDArray[Any], entry: ColumnMapping) -> NDArray[Any]:
    return (numbers.astype(np.float64) - entry.subtract) * entry.multiply_by / entry.divide_by


def _is_plausible(limits: tuple[float, float], entry: ColumnMapping, number: float) -> bool:
    return not is_outside(_converted(np.array(number), entry), *limits)


def _places(cells: ColumnReader, column: DeclaredColumn, entry: ColumnMapping) -> NDArray[Any]:
    """With codes, only these count: the site's 1 need not be the study's 1."""
    categories = column.categories or ()
    codes = entry.codes or {category: category for category in categories}
    words, rows = cells.words()
    found = category_indices(words, [*codes])
    if unknown := [repr(word) for word, at in zip(words, found, strict=True) if at is None]:
        raise UserError(
            f"the table has {format_names(unknown, 5)}, but only {format_names([*codes])} are "
            "known. Add each to "
            "codes = {…} in the mapping, or to missing = […] if it stands for no value."
        )
    places = np.array([categories.index(category) for category in codes.values()])
    return np.asarray(places[np.array(found)][rows])


def _summary(column: DeclaredColumn, values: NDArray[np.float32]) -> str:
    present = values[~np.isnan(values)]
    categories = enumerate(column.categories or ())
    parts = [f"{one} ({(present == at).sum():,}×)" for at, one in categories]
    if column.range and len(present):
        parts = [f"{present.min():g} to {present.max():g}", f"median {np.median(present):g}"]
    if empty := len(values) - len(present):
        parts.append(f"{empty:,} empty")
    return format_names(parts, 12)


def _left_out(column: DeclaredColumn, values: NDArray[np.float32]) -> tuple[NDArray[np.intp], str]:
    """Returns the rows without a usable value, and an objection if there are too many."""
    is_empty = np.isnan(values)
    low, high = column.range or (0, len(column.categories or ()))
    outside = is_outside(values, low, high)
    rows = np.flatnonzero(outside if column.may_be_empty else outside | is_empty)
    if outside.sum() > MAX_LEFT_OUT * (~is_empty).sum():
        return rows, (
            f"{outside.sum():,} values are not within {low:g} to {high:g}. If the unit "
            f"is not {column.unit or 'the same'}, write divide_by or multiply_by into the mapping. "
            "If a number stands for no value, add it to missing = […]."
        )
    if is_empty.mean() > MAX_LEFT_OUT and not column.may_be_empty:
        return rows, f"The study needs a value in {1 - MAX_LEFT_OUT:.0%} of the rows."
    return rows, ""
