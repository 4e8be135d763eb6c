"""The facts and warnings about a table's examples, for ``ClientData.understood``."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

import numpy as np

from fluffle.worker.data.client_data import ClientData
from fluffle.worker.data.raw_table import Encoded
from fluffle.worker.data.spellings import PART
from fluffle.worker.files import cells
from fluffle.worker.files.features import Features
from fluffle.worker.files.sheets import ColumnRequest
from fluffle.worker.files.understood import counts_rows, is_code_of, numbers_of, several, some

#: With fewer rows, it is normal that many rows have their own class.
_FEW = 8


def facts_about_examples(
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


def facts_about_encoding(encoded: Encoded) -> Iterator[str]:
    """Yields the parts of ``ClientData.understood`` that describe the encoding."""
    columns = encoded.encoding.columns
    listed = [f"{one.name} ({some(one.categories, 5)})" for one in columns if one.categories]
    if listed:
        yield f"categories of {some(listed)}"
    gaps = np.isnan(encoded.table.values).sum(axis=0).tolist()
    empty = [f"{count:,} of {one.name}" for one, count in zip(columns, gaps, strict=True) if count]
    if empty:
        yield f"empty cells: {some(empty)}"
    if scaled := sum(one.standardize is not None for one in columns):
        yield f"{several(scaled, 'column')} standardised"
    yield several(len(encoded.encoding.inputs), "input")


def doubts_about_columns(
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


def doubts_about_encoding(encoded: Encoded, path: Path) -> Iterator[str]:
    """Yields warnings about the categories, and about a test file with its own encoding."""
    is_part = path.is_file() or PART.fullmatch(path.name)
    parts = PART.findall(path.name) if is_part else []
    if encoded.table.learns and parts and not parts[-1].lower().startswith("train"):
        yield (
            "the encoding comes from this table. If these are test examples, read them with "
            "like=train"
        )
    yield from doubts_about_words(encoded)


def doubts_about_words(encoded: Encoded) -> Iterator[str]:
    """Yields warnings about categories that may be meant in another way."""
    table = encoded.table
    yield from table.unknown(encoded.encoding)
    yield from table.respelled(encoded.encoding)
    for rule, column in zip(table.rules, encoded.encoding.columns, strict=True):
        if "categories" not in rule.to_learn:
            continue
        words = [word for word in column.categories or () if word != column.fill]
        if gaps := [word for word in words if cells.may_be_missing(word)]:
            yield (
                f"{column.name}: {gaps[0]} is read as a category. If it means a missing value, add "
                f"missing={gaps!r}"
            )
        if both := cells.two_spellings(words):
            yield (
                f"{column.name}: {both[0]!r} and {both[1]!r} are each read as a category. If they "
                "mean the same, use one spelling"
            )
