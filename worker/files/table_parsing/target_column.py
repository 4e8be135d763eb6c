"""Decides whether a table's target has numbers or classes."""

from collections.abc import Sequence
from typing import Any

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray
from pyarrow import compute

from fluffle.worker.data.missing_cells import may_be_missing
from fluffle.worker.files.table_formats import cell_parsing
from fluffle.worker.files.table_parsing import arrow_columns
from fluffle.worker.files.table_parsing.column_values import ColumnReader, Values
from fluffle.worker.files.table_parsing.name_warnings import without_point_zero

#: Up to this number of different cells, a target can be classes although no cell repeats.
_FEW_CLASSES = 12
#: More different dates or measured values than this are not meant as classes.
_MAX_DOUBTFUL = 100
_AS_CLASSES = 'If the cells are classes, add target_kind="classes".'


class TargetColumn(ColumnReader):
    """The only target of a table. Several targets are always numbers."""

    def read(self) -> Values:
        """Decides whether a target has numbers or classes. Classes are text, whole numbers are
        int64, and other numbers are float32.
        """
        wanted = self._table.wanted
        if wanted.classes is not None:
            return Values(without_point_zero(self._names(), {*map(str, wanted.classes)}))
        if wanted.target_kind == "classes":
            return Values(self._names())
        if not arrow_columns.is_text(self._cells):
            return self._typed()
        if wanted.target_kind == "numbers":
            return self._as_numbers()
        # Most targets are plain numbers. Only other cells are looked at one by one.
        array = self._cast(self._cells, whole=True)
        has_codes = (array is None or array.dtype.kind == "i") and arrow_columns.has_codes(
            self._cells
        )
        if array is not None and not has_codes:
            return Values(self._finite(array))
        return self._by_cells(has_codes)

    def _by_cells(self, has_codes: bool) -> Values:
        """has_codes: whether a cell is a number with a zero in front, such as 007."""
        words, rows = arrow_columns.factorise(self.trimmed)
        if "" in words:
            self._refuse_cell("", self._remedies.missing(""))
        if cell_parsing.are_booleans(words):
            return self._as_numbers()
        numbers = [cell_parsing.parse_number(word) for word in words]
        if not all(numbers):
            self._check_words(words, rows, np.array([*map(bool, numbers)]))
        elif has_codes and len({word.lstrip("0") for word in words}) < len(words):
            self._warn(f"numbers with and without a zero in front are the same. {_AS_CLASSES[:-1]}")
            return self._as_numbers()
        elif not has_codes:
            try:
                values = self._parse_numbers(whole=True)
            except cell_parsing.NoNumber as error:
                self._warn_about_classes(words, error.cell, str(error))
            else:
                return values._replace(array=self._finite(values.array))
        return Values(self._names())

    def _as_numbers(self) -> Values:
        values = self._required_numbers(whole=True)
        return values._replace(array=self._finite(values.array))

    def _typed(self) -> Values:
        """Returns a target that has a type in the file."""
        column = self._cells
        if pa.types.is_temporal(column.type) and self._table.wanted.target_kind is None:
            words, _ = arrow_columns.factorise(column)
            self._warn_about_classes(words, words[0], f"{words[0]!r} is a date or a time")
            return Values(self._names())
        whole = pa.types.is_integer(column.type) or pa.types.is_boolean(column.type)
        fits = column.type != pa.uint64() or compute.max(column).as_py() < 2**63
        return self.numbers(np.int64 if whole and fits else np.float32)

    def _check_words(
        self, words: Sequence[str], rows: NDArray[Any], are_numbers: NDArray[np.bool_]
    ) -> None:
        """Warn if the words may be dates or numbers, and not classes. Raises: UserError if they are
        numbers with gaps or typing errors.
        """
        others = [word for word, is_number in zip(words, are_numbers, strict=True) if not is_number]
        first = others[0]
        if not are_numbers.any():
            if cell_parsing.is_date(first):
                self._warn_about_classes(words, first, f"{first!r} is a date or a time")
            elif cell_parsing.look_like_quantities(words):
                self._warn_about_classes(
                    words, first, f"{first!r} looks like a number with extra text"
                )
            return
        if all(map(may_be_missing, others)):
            self._refuse_cell(first, f"{self._remedies.missing(first)} {_AS_CLASSES}")
        with_number = int(are_numbers[rows].sum())
        why = f"{first!r} is not a number, but {with_number:,} of {len(rows):,} cells are"
        # Labels such as 0, 1, 2, 3+ repeat. A typing error is rare among many different numbers.
        numbers = [word for word, is_number in zip(words, are_numbers, strict=True) if is_number]
        are_grades = len(numbers) <= _FEW_CLASSES and all(map(str.isdecimal, numbers))
        if not are_grades and len(rows) - with_number < len(numbers):
            self._refuse_cell(first, f"{why}. {self._remedies.correct(first)} {_AS_CLASSES}")
        self._warn_about_classes(words, first, why, limit=len(rows))

    def _warn_about_classes(
        self, words: Sequence[str], cell: str, why: str, limit: int = _MAX_DOUBTFUL
    ) -> None:
        """Warn that the words are read as classes. Raises: UserError if hardly any word repeats, or
        if there are more than ``limit`` words.
        """
        if len(words) > max(_FEW_CLASSES, min(limit, len(self._cells) // 2)):
            self._refuse_cell(cell, f"{why}. Write plain numbers in one unit. {_AS_CLASSES}")
        self._warn(f'{why}. The cells are read as classes. To confirm, add target_kind="classes"')
