"""The facts and warnings about a table's examples, for ``ClientData.understood``."""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import permutations
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fluffle.worker.data.alignment import description_of
from fluffle.worker.data.client_data import ClientData
from fluffle.worker.data.column_summaries import MAX_CLIENTS
from fluffle.worker.data.column_warnings import is_code_of, missing_value_codes, numbers_rows
from fluffle.worker.data.date_parsing import time_span
from fluffle.worker.data.description_diff import MIN_VALUES
from fluffle.worker.data.feature_encoding import Encoded, Rule
from fluffle.worker.data.groups import (
    count_groups,
    doubtful_cells,
    group_size_warnings,
    shared_group_warnings,
)
from fluffle.worker.data.missing_cells import is_missing
from fluffle.worker.data.spellings import PART
from fluffle.worker.files.reading_summary import (
    format_classes,
    format_count,
    format_names,
)
from fluffle.worker.files.table_formats import cell_parsing
from fluffle.worker.files.table_formats.sheet import ColumnRequest
from fluffle.worker.files.table_parsing.error_hints import drop_rows_hint
from fluffle.worker.files.table_parsing.name_warnings import missing_name_warnings

#: With fewer rows, it is normal that many rows have their own class.
_FEW = 8
#: With more classes, it is normal that each client lacks some.
_MAX_CODES = 5


def facts_about_examples(
    wanted: ColumnRequest, features: Sequence[str], data: ClientData, units: Mapping[str, str]
) -> Iterator[str]:
    """Yields the parts of ``ClientData.understood`` that describe the examples."""
    yield format_count(len(data.y), "row")
    learnt = [f"{name} in {units[name]}" if name in units else name for name in features]
    learnt = [name or "a column without a name" for name in learnt]
    yield f"{'feature' if len(features) == 1 else 'features'} {format_names(learnt)}"
    if data.classes:
        kind = format_classes(data.classes)
    elif data.y.dtype.kind == "i":
        kind = f"whole numbers from {data.y.min()} to {data.y.max()}"
    else:
        kind = "a number" if isinstance(wanted.target, str) else "numbers"
    if unit := units.get(wanted.targets[0]):
        kind += f", in {unit}"
    yield f"target {format_names(wanted.targets)} ({kind})"
    if data.owners is not None:
        yield f"{format_count(len(data.clients), 'client')} by {wanted.client or 'file'}"
    if (groups := description_of(data.examples).groups) is not None:
        yield f"{format_count(count_groups(groups), 'group')} by {wanted.group}"
    # If the day and the year are exchanged, the format may still fit, but the span shows it.
    if data.times is not None and "%y" in (wanted.time_format or "").lower():
        yield f"{wanted.time} from {' to '.join(time_span(data.times))}"


def facts_about_encoding(encoded: Encoded) -> Iterator[str]:
    """Yields the parts of ``ClientData.understood`` that describe the encoding."""
    columns = encoded.encoding.columns
    listed = [
        f"{one.name} ({format_names(one.categories, 5)})" for one in columns if one.categories
    ]
    if listed:
        yield f"categories of {format_names(listed)}"
    gaps = np.isnan(encoded.table.values).sum(axis=0).tolist()
    empty = [f"{count:,} of {one.name}" for one, count in zip(columns, gaps, strict=True) if count]
    if empty:
        yield f"empty cells: {format_names(empty)}"
    if scaled := sum(one.standardize is not None for one in columns):
        yield f"{format_count(scaled, 'column')} standardised"
    yield format_count(len(encoded.encoding.inputs), "input")


def column_warnings(
    wanted: ColumnRequest, rules: Sequence[Rule], data: ClientData, files: NDArray[Any]
) -> Iterator[str]:
    """Yields warnings about columns that are probably not meant as features or as the target.

    files: the number of each row's file.
    """
    remedy = "choose other columns with features=[…]"
    parts = files if data.owners is None else files * len(data.clients) + data.owners
    for rule, column in zip(rules, data.x.T, strict=True):
        name = rule.column.name
        if isinstance(wanted.target, str) and is_code_of(column, data.y):
            yield (
                f"{name} has one value for each value of {wanted.target}. If it is a copy of "
                f"the target, {remedy}"
            )
        may_count = rule.column.categories is None and wanted.features is None
        if may_count and not wanted.keep_index and numbers_rows(name, column, parts):
            yield f"{name} seems to have row numbers. If it is no measurement, {remedy}"
    yield from missing_code_warnings(wanted, rules, data.x, None if data.classes else data.y)
    if data.classes and len(data.y) >= _FEW and 2 * len(np.unique(data.y)) > len(data.y):
        yield f"almost every row has its own class of {wanted.target}. Check the target"


def missing_code_warnings(
    wanted: ColumnRequest, rules: Sequence[Rule], x: NDArray[Any], y: NDArray[Any] | None = None
) -> Iterator[str]:
    """Yields a warning for each feature or target with numbers that may mean a missing value."""
    features = {rule.column.name: rule for rule in rules}
    columns = [*zip((rule.column.name for rule in rules), x.T, strict=True)]
    columns += [] if y is None else zip(wanted.targets, y.reshape(len(y), -1).T, strict=True)
    for name, column in columns:
        rule = features.get(name)
        codes, rows = (
            ([], 0) if rule and rule.column.categories is not None else missing_value_codes(column)
        )
        if not codes:
            continue
        remedy = f"add {drop_rows_hint(wanted, rules, name, *codes)}"
        if rule and wanted.is_like:
            remedy = "empty these cells"
        elif rule and rule.takes_gaps:
            remedy = f"add missing={{{name!r}: [{', '.join(codes)}]}}"
        yield (
            f"{name}: {' or '.join(codes)} in {format_count(rows, 'row')} is read as a number. If "
            f"it means a missing value, {remedy}"
        )


def class_code_warnings(wanted: ColumnRequest, data: ClientData) -> Iterator[str]:
    """Yields a warning if a client lacks the most frequent class of another, and has a class that
    the other lacks.
    """
    if not wanted.may_take_classes or len(data.clients) > MAX_CLIENTS:
        return
    codes: dict[str, Counter[str]] = {}
    for number, client in enumerate(data.clients):
        labels, counts = np.unique(data.y[data.owners == number], return_counts=True)
        if len(labels) > _MAX_CODES:
            return
        if len(labels) > 1 and counts.sum() >= MIN_VALUES:
            names = [data.classes[one] if data.classes else f"{one:g}" for one in labels]
            codes[client] = Counter(dict(zip(names, counts, strict=True)))
    for pair in permutations(codes, 2):
        own, other = (codes[client] for client in pair)
        if own.most_common()[0][0] not in other and other.keys() - own.keys():
            first, second = (f"{format_names([*codes[one]])} at {one}" for one in sorted(pair))
            confirm = "classes=[…]" if data.classes else 'target_kind="numbers"'
            yield (
                f"{wanted.target} has {first}, but {second}. If they mean the same, write the same "
                f"codes for all clients. Otherwise, confirm them with {confirm}"
            )
            return


def group_warnings(
    wanted: ColumnRequest, data: ClientData, dropping: Callable[[str, str], str]
) -> Iterator[str]:
    """Yields warnings about names that may not stand for one patient, device or author."""
    if wanted.group is None or data.groups is None:
        return
    gaps = [*missing_name_warnings(wanted.group, doubtful_cells(data.groups), "group", dropping)]
    yield from gaps or group_size_warnings(data.groups)
    # With times, every split depends on it. Otherwise, ``split`` warns if it does.
    if wanted.time and data.owners is not None and data.shared_groups is None:
        yield from shared_group_warnings(data.groups, data.owners)


def encoding_warnings(encoded: Encoded, path: Path) -> Iterator[str]:
    """Yields warnings about the categories, and about a test file with its own encoding."""
    is_part = path.is_file() or PART.fullmatch(path.name)
    parts = PART.findall(path.name) if is_part else []
    if encoded.table.learns and parts and not parts[-1].lower().startswith("train"):
        yield (
            "the encoding comes from this table. If these are test examples, read them with "
            "like=train"
        )
    yield from category_warnings(encoded)


def category_warnings(encoded: Encoded) -> Iterator[str]:
    """Yields warnings about categories that may be meant in another way."""
    table = encoded.table
    yield from table.unknown(encoded.encoding)
    yield from table.spelling_warnings(encoded.encoding)
    yield from _empty_cell_warnings(encoded)
    for rule, column in zip(table.rules, encoded.encoding.columns, strict=True):
        if "categories" not in rule.to_learn:
            continue
        words = [word for word in column.categories or () if word != column.fill]
        if both := cell_parsing.two_spellings(words):
            yield (
                f"{column.name}: {both[0]!r} and {both[1]!r} are each read as a category. If they "
                "mean the same, use one spelling"
            )


def _empty_cell_warnings(encoded: Encoded) -> Iterator[str]:
    """Yields a warning for each column whose empty cells may have been a category such as None."""
    rows = encoded.table.rows_by_category(encoded.encoding)
    for column, values in zip(encoded.encoding.columns, encoded.table.values.T, strict=True):
        absent = [word for word in column.categories or () if not rows[column.name][word]]
        lost = [word for word in absent if is_missing(word) and word != column.fill]
        if lost and (empty := int(np.isnan(values).sum())):
            yield (
                f"{column.name}: the table has {format_count(empty, 'empty cell')}, but never the "
                f"category {lost[0]!r}. If pandas has read this word as empty, pass the original "
                "file, or give pandas keep_default_na=False"
            )
