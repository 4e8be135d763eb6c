"""Chooses the columns of a table from which a model learns."""

from collections.abc import Callable
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from fluffle.worker.data.spellings import SAVED_INDEX, UNNAMED
from fluffle.worker.files.reading_summary import format_count, format_names
from fluffle.worker.files.table_formats.sheet import Sheet
from fluffle.worker.files.table_parsing import arrow_columns
from fluffle.worker.files.table_parsing.column_values import ColumnReader
from fluffle.worker.files.table_parsing.file_table import FileTable
from fluffle.worker.type_aliases import ArrowColumn


class FeatureChoice(NamedTuple):
    """What becomes of the columns that are not the target, the client, the group or the time."""

    features: list[str]
    #: Phrases about all other columns, such as "2 empty columns".
    left_out: list[str]
    #: The columns that ``features=`` leaves out.
    unread: list[str]


def choose_features(table: FileTable, may_be_empty: Callable[[str], bool]) -> FeatureChoice:
    """may_be_empty: says for a column's name whether it is a feature even without a value."""
    listed = table.wanted.features
    features = list(listed or ())
    left_out = []
    empty = []
    unused = []
    for place, name in enumerate(table.sheet.names):
        if place in table.named:
            continue
        if _is_empty(table.sheet, place) and not (name and may_be_empty(name)):
            empty.append(name)
        elif not table.wanted.keep_index and (index := _kind_of_index(table, place)):
            left_out.append(f"column {name or place + 1} ({index})")
        elif listed is not None or name in table.sheet.from_folders:
            unused.append(name or str(place + 1))
        else:
            features.append(name)
    if empty:
        names = format_names([name for name in empty if name])
        left_out.append(format_count(len(empty), "empty column") + (f" ({names})" if names else ""))
    if unused:
        left_out.append(f"{format_count(len(unused), 'column')} ({format_names(unused)})")
    return FeatureChoice(features, left_out, unused)


def _is_empty(sheet: Sheet, place: int) -> bool:
    if place in sheet.uncomputed:
        return False
    column = sheet.columns[place]
    if arrow_columns.texts(column[:1])[0].strip() not in ("", "nan"):
        return False
    return bool(arrow_columns.exact_text_mask(column, "").all())


def _kind_of_index(table: FileTable, place: int) -> str:
    """If the column only identifies the rows, returns how, such as "row numbers". Else ""."""
    name = table.sheet.names[place]
    column = ColumnReader(table, place)
    if SAVED_INDEX.fullmatch(name):
        return "row numbers"
    if name in table.sheet.index:
        return "pandas' index"
    # pandas saves its index first. In another place, unique numbers may be measurements.
    in_any_order = not place or name.startswith("Unnamed: 0")
    if UNNAMED.fullmatch(name) and _are_row_numbers(column.trimmed, in_any_order):
        return "row numbers"
    if not name and not place and _are_row_names(column.trimmed):
        return "row names"
    return ""


def _are_row_names(column: ArrowColumn) -> bool:
    return arrow_columns.is_text(column) and len(column.unique()) == len(column)


def _are_row_numbers(column: ArrowColumn, in_any_order: bool) -> bool:
    """Row numbers count up, and may restart at 0. in_any_order: or they are only unique."""
    try:
        numbers = column.cast(pa.int64()).to_numpy()
    except pa.ArrowInvalid, pa.ArrowNotImplementedError:
        return False
    if in_any_order and len(np.unique(numbers)) == len(numbers):
        return True
    return bool(np.all((np.diff(numbers) == 1) | (numbers[1:] == 0)))
