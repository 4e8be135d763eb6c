"""Reads and encodes the rows to which a trained model is applied."""

import warnings
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any, Literal

import numpy as np
from numpy.typing import NDArray

from fluffle.base.errors import closest_name
from fluffle.schemas import UserError
from fluffle.schemas.metadata.column_mapping import TableMapping
from fluffle.schemas.metadata.table_encoding import ColumnSummary, Encoding, TableFormat
from fluffle.worker.data.alignment import TRAINING
from fluffle.worker.data.column_summaries import with_summaries
from fluffle.worker.data.description import Description
from fluffle.worker.data.description_diff import compare
from fluffle.worker.data.feature_encoding import Encoded, Rule
from fluffle.worker.files.reading_summary import condense_warnings, format_count, line
from fluffle.worker.files.study_columns.column_matching import (
    is_outside,
    mapped_inputs,
    undeclared_notes,
)
from fluffle.worker.files.study_columns.mapping_file import read_mapping
from fluffle.worker.files.table_formats.data_frames import SOURCE, frame_sheet
from fluffle.worker.files.table_formats.dispatch import FormatOptions, read_or_refuse, sheet_in
from fluffle.worker.files.table_formats.parquet import is_parquet, read_sheet
from fluffle.worker.files.table_formats.sheet import ColumnRequest, only_features
from fluffle.worker.files.table_parsing.example_rows import rows_of_empty_cells
from fluffle.worker.files.table_parsing.features import Features
from fluffle.worker.files.table_parsing.file_table import FileTable
from fluffle.worker.files.table_parsing.warnings import category_warnings, missing_code_warnings

_PLAIN = FormatOptions(None, None, None, None)


def inputs_of(
    table: Any,
    like: Encoding,
    summaries: Mapping[str, ColumnSummary],
    declared: Sequence[str] = (),
    *,
    delimiter: str | None = None,
    decimal: str | None = None,
    encoding: str | None = None,
    sheet: str | None = None,
    names: Sequence[str] | None = None,
    mapping: str | Path | Literal[False] | None = None,
) -> NDArray[Any]:
    """As ``read_inputs``.

    summaries: those of the training table, to warn of other units.
    declared: the names of all columns of the study, if they are known.
    """
    if like.mapped and mapping is None:
        raise UserError(
            "this site has trained with a mapping. For its own export, pass mapping=FILE. For a "
            "table with the study's names, codes and units, pass mapping=False."
        )
    site = read_mapping(Path(), Path(mapping)) if mapping else None
    form = FormatOptions(delimiter, encoding, sheet, names)
    decimal = decimal or (site.decimal if site else None)
    wanted = only_features(site.own_names(like.features) if site else like.features, decimal)
    usual = like.format or TableFormat()
    if isinstance(table, str | Path) and not is_parquet(Path(table)):
        if site and not any(form):
            form = FormatOptions(site.delimiter, site.encoding, site.sheet, None)
        found = _of_text_or_workbook(Path(table), wanted, form, usual)
        rows = found.with_empty_rows()
    else:
        found = _open_typed_table(table, wanted, form)
        rows = found.rows
        found.rows = rows[~np.isin(rows, rows_of_empty_cells(found.sheet, len(rows)))]
    if not decimal:
        _adopt_decimal_mark(found, usual)
    encoded: Encoded | None
    if site:
        encoded = Encoded(mapped_inputs(found, like, site), like)
        values = encoded.table.values
    else:
        features = Features([*map(Rule, like.columns)])
        values, units = features.read(found)
        encoded = features.encoded(values, units, found.source)
        found.doubts += missing_code_warnings(wanted, features.rules, values)
    own = Description(columns=like.inputs, table=encoded.table if encoded else None)
    far = compare(
        with_summaries(own, values), Description(summaries=summaries), "these rows", TRAINING
    )
    doubts = [*(category_warnings(encoded) if encoded else ()), *found.doubts, *map(str, far)]
    doubts = [*_excluded_row_warnings(like, values), *doubts]
    if site:
        doubts = [*undeclared_notes(site, declared or _possible_columns(like, site)), *doubts]
    if empty := len(rows) - len(found.rows):
        doubts.append(f"NaN for {format_count(empty, 'empty row')}")
    no_rows = found.left_out - found.sheet.left_out
    left_out = [f"{kind} ({count:,}×)" for kind, count in no_rows.items()]
    if doubts or left_out:
        warnings.warn(line(found.source, condense_warnings(doubts), left_out), stacklevel=4)
    # The caller matches predictions to rows by position.
    inputs = encoded.table.inputs(encoded.encoding) if encoded else values
    x = np.full((len(rows), len(like.inputs)), np.nan, inputs.dtype)
    x[np.isin(rows, found.rows)] = inputs
    return x


def _adopt_decimal_mark(table: FileTable, usual: TableFormat) -> None:
    """Gives the table the decimal mark of the training table, unless it has another format.

    A run of an earlier release may not have stored its delimiter.
    """
    is_plain = table.sheet.mark and usual.delimiter != ","
    if not usual.decimal or is_plain or table.marks_in_named() - {usual.decimal}:
        return
    doubts = table.thousands_warnings(usual.decimal)
    if not doubts or usual.delimiter in (None, table.sheet.delimiter):
        table.wanted.decimal = usual.decimal
        table.doubts += doubts


def _possible_columns(like: Encoding, mapping: TableMapping) -> list[str]:
    """An encoding names neither the target nor the group. So any entry may be a column of the
    study, unless it resembles a feature that has no entry.
    """
    unmapped = [name for name in like.features if name not in mapping.columns]
    others = [
        name
        for name, entry in mapping.columns.items()
        if not closest_name(name, unmapped) and entry.name not in unmapped
    ]
    return [*like.features, *others]


def _excluded_row_warnings(like: Encoding, values: NDArray[Any]) -> Iterator[str]:
    """Yields a warning for each column with cells for which a study leaves out a row."""
    if not any(column.range for column in like.columns):
        return
    for column, cells in zip(like.columns, values.T, strict=True):
        if column.range and (count := int(is_outside(cells, *column.range).sum())):
            yield (
                f"{column.name} is not within {column.range[0]:g} to {column.range[1]:g} in "
                f"{format_count(count, 'row')}. For other units and codes, use mapping="
            )
        if not column.mark_missing and (count := int(np.isnan(cells).sum())):
            yield (
                f"{column.name} is empty in {format_count(count, 'row')}, but never was in training"
            )


def _open_typed_table(table: Any, wanted: ColumnRequest, form: FormatOptions) -> FileTable:
    is_file = isinstance(table, str | Path)
    source = str(table) if is_file else SOURCE
    if any(form):
        raise UserError(f"delimiter=, encoding=, sheet= and names= do not apply to {source}")
    sheet = read_or_refuse(Path(source), read_sheet if is_file else lambda _: frame_sheet(table))
    sheet.has_only_examples = True
    return FileTable(source, sheet, wanted)


def _of_text_or_workbook(
    file: Path, wanted: ColumnRequest, given: FormatOptions, usual: TableFormat
) -> FileTable:
    """Returns the table in the first format that has its columns."""
    errors = []
    for form in [given] if any(given) else _formats(usual):
        read = partial(sheet_in, wanted=wanted.named, is_alone=any(given))
        try:
            sheet = read_or_refuse(file, partial(read, form=form))
            if sheet.has_undecoded and usual.encoding and not form.encoding:
                sheet = read_or_refuse(
                    file, partial(read, form=form._replace(encoding=usual.encoding))
                )
            return FileTable(str(file), sheet, wanted)
        except UserError as error:
            errors.append(error)
    raise errors[0]


def _formats(usual: TableFormat) -> Iterator[FormatOptions]:
    """The encoding comes last, because a code page would also read UTF-8, but wrongly."""
    yield _PLAIN
    without_targets = usual.names and [name for name in usual.names if name not in usual.targets]
    for encoding, delimiter, names in product(
        (None, usual.encoding), (usual.delimiter, None), (usual.names, without_targets)
    ):
        if any(form := FormatOptions(delimiter, encoding, usual.sheet, names)):
            yield form
