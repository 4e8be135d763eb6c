"""Reads the features of tables by their rules, and encodes them."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from fluffle.schemas import UserError
from fluffle.schemas.encoding import MAX_CATEGORIES, ColumnEncoding
from fluffle.worker.data.context import check_may_learn
from fluffle.worker.data.raw_table import Encoded, RawTable, Rule
from fluffle.worker.files import cells
from fluffle.worker.files.understood import several, some

if TYPE_CHECKING:
    from fluffle.worker.files.columns import FileTable

#: So many different cells are too many categories, even if some differ only in blanks.
_MAX_CELLS = 10 * MAX_CATEGORIES


class Features:
    """The features of one or several files. A word has the same number in all files."""

    def __init__(self, rules: Sequence[Rule]) -> None:
        self.rules = rules
        self.names = [rule.column.name for rule in rules]
        self._codes: list[dict[str, int]] = [{} for _ in rules]

    def read(self, table: FileTable) -> tuple[NDArray[np.float32], dict[str, str]]:
        """Returns values as in ``RawTable``, and each column's unit or "". Raises: UserError."""
        table.use(self.rules)
        values = np.full((len(table.rows), len(self.rules)), np.nan, np.float32)
        units = {}
        for feature, rule in enumerate(self.rules):
            name = rule.column.name
            # Counted first, because looking at each word of a free text would take long.
            if rule.column.categories is not None and table[name].variety() > _MAX_CELLS:
                raise self._too_many(feature, table.source)
            has_value, column = table[name].present(rule)
            if not has_value.any():
                continue
            if rule.column.categories is None:
                values[has_value, feature], units[name] = column.numbers()
            else:
                words, rows = column.words()
                values[has_value, feature] = self._coded(feature, words, table.source)[rows]
        return values, units

    def _coded(self, feature: int, words: Sequence[str], source: str) -> NDArray[np.intp]:
        codes = self._codes[feature]
        numbers = [codes.setdefault(word, len(codes)) for word in words]
        if len(codes) > MAX_CATEGORIES:
            raise self._too_many(feature, source)
        return np.array(numbers, np.intp)

    def _too_many(self, feature: int, source: str) -> UserError:
        return UserError(
            f"{source}: the column {self.names[feature]!r} has more than {MAX_CATEGORIES:,} "
            "categories. Join the rare ones, or list the other columns in features=[…]."
        )

    def encoded(
        self, values: NDArray[np.float32], units: Mapping[str, str], source: object
    ) -> Encoded | None:
        """Returns all files' values with their encoding; None if they are the inputs already.

        Raises: UserError.
        """
        if all(rule == Rule(ColumnEncoding(name=rule.column.name)) for rule in self.rules):
            return None
        rules = tuple(_with_unit(rule, units, source) for rule in self.rules)
        table = RawTable(values, tuple(map(tuple, self._codes)), rules)
        check_may_learn(table, source)
        return Encoded(table, table.encoding())


def _with_unit(rule: Rule, units: Mapping[str, str], source: object) -> Rule:
    column = rule.column
    unit = units.get(column.name) or column.unit
    if column.unit not in ("", unit):
        raise UserError(
            f"{source}: column {column.name!r} has the unit {unit}, but the training data have "
            f"{column.unit}. Use the same unit."
        )
    return rule._replace(column=column.model_copy(update={"unit": unit}))


def facts_about(encoded: Encoded) -> Iterator[str]:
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
