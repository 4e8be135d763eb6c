"""A table's features before they are encoded. It learns an encoding, and applies one."""

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from fluffle.base.errors import printable
from fluffle.schemas import UserError
from fluffle.schemas.metadata.table_encoding import (
    Argument,
    ColumnEncoding,
    Encoding,
    LearntValues,
)
from fluffle.worker.data.precision import narrowed
from fluffle.worker.data.spellings import categories_of, category_indices

#: The largest number of values that the categories of a table may become: 2 GiB.
_MAX_VALUES = 2**29
#: The largest number of cells that a warning names.
_NAMED = 5


class Rule(NamedTuple):
    """What the user has said about a column."""

    #: The values that are given.
    column: ColumnEncoding
    #: The arguments whose values come from the training examples.
    to_learn: tuple[Argument, ...] = ()

    @property
    def takes_gaps(self) -> bool:
        """Whether the column may have empty cells."""
        column = self.column
        return column.categories is not None or column.fill is not None or "fill" in self.to_learn

    @property
    def given_inputs(self) -> int:
        """The number of the column's inputs that do not depend on the training examples."""
        has_no_list = "categories" in self.to_learn
        return int(self.column.mark_missing) if has_no_list else len(self.column.inputs)

    def completed(self, learnt: LearntValues) -> Rule:
        """Returns the rule with those of these values that it lacks."""
        given = learnt.get(self.column.name, {})
        values = {argument: given[argument] for argument in self.to_learn if argument in given}
        if not values:
            return self
        if (fill := self.column.fill) and (words := values.get("categories")):
            # The category that fills the gaps exists in any case, and in the user's spelling.
            values["categories"] = categories_of(dict.fromkeys(words, 1) | {str(fill): 2})
        column = ColumnEncoding.model_validate(dict(self.column) | values)
        return Rule(column, tuple(one for one in self.to_learn if one not in values))


@dataclass(frozen=True, eq=False)
class RawTable:
    """The features of some rows, and the rule of each feature."""

    #: Shape (rows, features). An empty cell is NaN, and a word is its place in ``words``.
    values: NDArray[Any]
    #: For each feature, its words; () for numbers.
    words: tuple[tuple[str, ...], ...]
    rules: tuple[Rule, ...]

    @property
    def learns(self) -> bool:
        """Whether the encoding depends on the rows."""
        return any(rule.to_learn for rule in self.rules)

    def only(self, chosen: NDArray[np.bool_]) -> RawTable:
        """Returns these rows."""
        return replace(self, values=self.values[chosen])

    def like(self, encoding: Encoding) -> RawTable:
        """Returns the same rows with an encoding that is given."""
        return replace(self, rules=tuple(map(Rule, encoding.columns)))

    def counts(self, feature: int) -> dict[str, int]:
        """Returns the number of rows of each word that occurs in a column of categories."""
        cells = self.values[:, feature]
        counts = np.bincount(cells[~np.isnan(cells)].astype(np.intp)).tolist()
        by_word: Counter[str] = Counter()
        for word, count in zip(self.words[feature], counts, strict=False):
            by_word[word] += count
        return dict(+by_word)

    def without_values(self) -> list[str]:
        """Returns the columns that have only empty cells, although their values are needed."""
        return [
            rule.column.name
            for rule, cells in zip(self.rules, self.values.T, strict=True)
            if {*rule.to_learn} - {"mark_missing"} and np.isnan(cells).all()
        ]

    def encoding(self) -> Encoding:
        """Returns the rules, completed with the values of these rows."""
        return Encoding(columns=tuple(map(self._learn_encoding, range(len(self.rules)))))

    def _learn_encoding(self, feature: int) -> ColumnEncoding:
        column, to_learn = self.rules[feature]
        if not to_learn:
            return column
        cells = self.values[:, feature]
        present = cells[~np.isnan(cells)].astype(np.float64)
        mean = float(present.mean()) if len(present) else 0.0
        deviation = float(present.std()) if len(present) else 0.0
        found: dict[str, Any] = {
            "fill": mean,
            "mark_missing": len(present) < len(cells),
            "standardize": (mean, deviation or 1.0),
        }
        if "categories" in to_learn:
            # The category that fills the gaps exists in any case, and in the user's spelling.
            filling = {column.fill: len(cells) + 1} if isinstance(column.fill, str) else {}
            found["categories"] = categories_of(self.counts(feature) | filling)
        return column.model_copy(update={argument: found[argument] for argument in to_learn})

    def inputs(self, encoding: Encoding) -> NDArray[Any]:
        """Returns the model's inputs, shape (rows, inputs). Raises: UserError if too many."""
        rows = len(self.values)
        widest = max(encoding.columns, key=lambda column: len(column.categories or ()))
        of_categories = sum(len(column.categories or ()) for column in encoding.columns)
        if rows * of_categories > _MAX_VALUES:
            raise UserError(
                f"{rows:,} rows with {of_categories:,} categories would need more than 2 GiB. "
                f"The column {widest.name!r} has the most: join its rare categories, or list the "
                "other columns in features=[…]."
            )
        x = np.zeros((rows, len(encoding.inputs)), np.float32)
        start = 0
        for feature, column in enumerate(encoding.columns):
            cells = self.values[:, feature]
            end = start + len(column.inputs)
            if column.categories is None:
                numbers = _numbers(cells, column)
                if cells.dtype != np.float32:
                    numbers = narrowed(numbers)
                    x = x.astype(np.result_type(x, numbers), copy=False)
                x[:, start] = numbers
            else:
                places = _places(cells, self.words[feature], column)
                known = np.flatnonzero(places >= 0)
                x[known, start + places[known]] = 1
            if column.mark_missing:
                x[:, end - 1] = np.isnan(cells)
            start = end
        return x

    def rows_by_category(self, encoding: Encoding) -> dict[str, Counter[str]]:
        """Returns the number of rows of each category, by the name of the column."""
        found: dict[str, Counter[str]] = {}
        for column, matches in self._matches(encoding):
            counts = found[column.name] = Counter(dict.fromkeys(column.categories or (), 0))
            for _, count, category in matches:
                if category is not None:
                    counts[category] += count
        return found

    def unknown(self, encoding: Encoding) -> Iterator[str]:
        """Yields a warning for each column that has words without a category."""
        for column, matches in self._matches(encoding):
            if unknown := [f"{word!r} ({count:,}×)" for word, count, to in matches if to is None]:
                known = printable(", ".join(column.categories or ()), 100)
                yield (
                    f"{column.name}: {_format_names(unknown)} is none of the categories {known}, "
                    "and gets "
                    "0 in each of them. Correct it, or list it in categories= or missing= of the "
                    "training data"
                )

    def count_unknown(self, encoding: Encoding) -> int:
        """Returns the number of cells whose word has no category."""
        matches = (one for _, of_column in self._matches(encoding) for one in of_column)
        return sum(count for _, count, category in matches if category is None)

    def spelling_warnings(self, encoding: Encoding) -> Iterator[str]:
        """Yields a warning for each column that has other spellings of its categories."""
        for column, matches in self._matches(encoding):
            if read := [f"{word!r} as {to!r}" for word, _, to in matches if to not in (None, word)]:
                yield (
                    f"{column.name}: Fluffle reads {_format_names(read)}. If they differ, list "
                    f"both in categories={{{column.name!r}: […]}}"
                )

    def _matches(
        self, encoding: Encoding
    ) -> Iterator[tuple[ColumnEncoding, list[tuple[str, int, str | None]]]]:
        """Yields each column of categories with its words, their counts and their categories."""
        for feature, column in enumerate(encoding.columns):
            if column.categories is not None:
                counts = self.counts(feature)
                places = category_indices(counts, column.categories)
                found = [None if place is None else column.categories[place] for place in places]
                yield column, [*zip(counts, counts.values(), found, strict=True)]


@dataclass(frozen=True, eq=False)
class Encoded:
    """The table and the encoding from which an array of inputs was made."""

    table: RawTable
    encoding: Encoding

    @classmethod
    def joined(cls, parts: Sequence[Encoded | None]) -> Encoded | None:
        """Returns the rows of all parts; None if none is encoded. If the encodings differ, the
        result is the first part, which does not give the joined inputs.
        """
        tables = [part.table for part in parts if part is not None]
        first = next(filter(None, parts), None)
        if first is None or any(part and part.encoding != first.encoding for part in parts):
            return first
        words: list[tuple[str, ...]] = [()] * len(first.table.rules)
        values = []
        for table in tables:
            starts = np.array([*map(len, words)], np.float32)
            values.append(table.values + starts)
            words = [(*before, *own) for before, own in zip(words, table.words, strict=True)]
        table = RawTable(np.concatenate(values), tuple(words), first.table.rules)
        return cls(table.like(first.encoding), first.encoding)

    def is_read_like(self, other: Encoded) -> bool:
        """Returns whether the encodings differ at most in values such as categories and means."""
        first, second = (
            [
                (one.name, one.unit, one.missing, one.categories is None, one.fill is None)
                for one in encoded.encoding.columns
            ]
            for encoded in (self, other)
        )
        return first == second

    def gives(self, x: Any) -> bool:
        """Returns whether these are still the inputs, which the user's code may have changed."""
        return np.array_equal(x, self.table.inputs(self.encoding))


def _numbers(cells: NDArray[Any], column: ColumnEncoding) -> NDArray[np.float64]:
    numbers = cells.astype(np.float64)
    if column.fill is not None:
        numbers[np.isnan(numbers)] = column.fill
    mean, deviation = column.standardize or (0.0, 1.0)
    return (numbers - mean) / deviation


def _places(
    cells: NDArray[Any], words: tuple[str, ...], column: ColumnEncoding
) -> NDArray[np.intp]:
    """Returns the place of each cell's category, or -1."""
    categories = column.categories or ()
    of_gap = categories.index(column.fill) if isinstance(column.fill, str) else None
    places = [*category_indices(words, categories), of_gap]
    codes: NDArray[np.intp] = np.nan_to_num(cells, nan=len(words)).astype(np.intp)
    return np.array([-1 if place is None else place for place in places], np.intp)[codes]


def _format_names(texts: list[str]) -> str:
    named = ", ".join(printable(text, 100) for text in texts[:_NAMED])
    return f"{named} and {len(texts) - _NAMED:,} more" if texts[_NAMED:] else named
