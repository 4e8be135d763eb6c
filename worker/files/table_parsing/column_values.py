"""Reads the cells of one column as numbers, categories or names."""

import re
from collections.abc import Sequence
from contextlib import suppress
from functools import cached_property
from typing import Any, NamedTuple, NoReturn, Self

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray
from pyarrow import compute

from fluffle.schemas import UserError
from fluffle.worker.data.feature_encoding import Rule
from fluffle.worker.data.precision import EXACT_IN_FLOAT32, narrowed, to_float32
from fluffle.worker.data.reading_context import reads_only_float32
from fluffle.worker.data.spellings import spelling_key
from fluffle.worker.files.table_formats import cell_parsing
from fluffle.worker.files.table_formats.sheet import UNDECODED
from fluffle.worker.files.table_parsing import arrow_columns
from fluffle.worker.files.table_parsing.error_hints import Remedies
from fluffle.worker.files.table_parsing.file_table import SAMPLE_ROWS, FileTable
from fluffle.worker.type_aliases import ArrowColumn

#: A long number as spreadsheets save it: with 15 digits, so that the last digits are lost.
SHORTENED = re.compile(r"\d(?:[.,]\d+)?E\+\d+|\d{16}\.0", re.IGNORECASE)
WITH_COMMA = re.compile(r"-?[0-9]+,[0-9]+")
_CODE = re.compile(r"0[0-9]+")
_WHOLE = re.compile(r"-?[0-9]+(?=(\.0+)?$)")
#: The number of long numbers in which a warning looks for lost digits.
_LONG = 20


class BadCell(UserError):
    """A cell cannot be read."""

    #: Its column and its row in the sheet. An error may travel to another process, so it holds no
    #: part of the table.
    place: int
    row: int

    def other_rows(self, table: FileTable) -> NDArray[np.int64]:
        """Returns the table's examples that do not have such a cell in this column."""
        column = arrow_columns.cells_of(table.sheet.columns[self.place], table.rows)
        cells = np.array(arrow_columns.texts(column), object)
        rows: NDArray[np.int64] = table.rows[cells != cells[table.rows == self.row]]
        return rows


class Values(NamedTuple):
    """The cells of a column as an array, shape (rows,), and their unit or ""."""

    array: NDArray[Any]
    unit: str = ""


def as_floats(array: NDArray[Any]) -> NDArray[Any]:
    """Returns numbers in the dtype that a reader gives them."""
    return to_float32(array) if reads_only_float32() else narrowed(array)


class ColumnReader:
    """One column of the examples. An error about a cell names its line and column."""

    def __init__(self, table: FileTable, place: int, rows: NDArray[np.int64] | None = None) -> None:
        """rows: those of the sheet. Default: all examples."""
        self._rows = table.rows if rows is None else rows
        self._table = table
        self._sheet = table.sheet
        self._place = place
        self._name = table.sheet.names[place]
        self._remedies = Remedies(table, place)

    @classmethod
    def named(cls, table: FileTable, name: str) -> Self:
        """Raises: UserError if the table has no such column, or several."""
        return cls(table, table.place_of(name))

    def numbers(self, dtype: type[np.generic] = np.float32) -> Values:
        """Returns finite numbers. In place of float32, they have float64 if they need it."""
        if arrow_columns.is_text(self._cells):
            # Do not trim the column first, because trimming takes longer than reading the numbers.
            plain = self._cast(self._cells, whole=False)
            values = self._required_numbers(whole=False) if plain is None else Values(plain)
        elif arrow_columns.is_numeric(self._cells):
            values = Values(np.asarray(self._cells.to_numpy()))
        else:
            kind = self._cells.type
            what = "dates" if pa.types.is_temporal(kind) else f"cells of type {kind}"
            self._refuse(0, f"the column has {what}, not numbers. {self._remedies.other_column()}")
        if dtype is not np.float32:
            return Values(self._finite(values.array.astype(dtype, copy=False)), values.unit)
        array = self._finite(as_floats(values.array))
        self._warn_of_lost_digits(array)
        return Values(array, values.unit)

    def present(self, rule: Rule) -> tuple[NDArray[np.bool_], ColumnReader]:
        """Returns which examples have a value, and the column of these. Raises: UserError for a
        cell that ``missing=`` names, if the rule does not say what to do with it.
        """
        if not (rule.takes_gaps or rule.column.missing):
            return np.ones(len(self._rows), bool), self
        column = arrow_columns.cells_of(self._sheet.columns[self._place], self._rows)
        gaps = self.gaps(rule.column.missing, rule.column.categories is None)
        if self._place in self._sheet.uncomputed:
            gaps &= ~arrow_columns.exact_text_mask(
                column, ""
            )  # these are refused as formulas without a result
        if gaps.any() and not rule.takes_gaps:
            row = int(gaps.argmax())
            self._refuse(
                row, self._remedies.missing(arrow_columns.texts(column.slice(row, 1))[0].strip())
            )
        return ~gaps, ColumnReader(self._table, self._place, self._rows[~gaps])

    def gaps(self, named: Sequence[str], has_numbers: bool) -> NDArray[np.bool_]:
        """Returns which cells count as empty. named: further cells that do."""
        column = arrow_columns.cells_of(self._sheet.columns[self._place], self._rows)
        if not arrow_columns.is_text(column):
            masks = [arrow_columns.equal_to(column, cell) for cell in ("", *named)]
            return np.asarray(np.any(masks, axis=0))
        # Most cells are ordinary numbers, and need no closer look.
        gaps = ~arrow_columns.other_numbers_mask(column, cell_parsing.gap_numbers(named))
        if gaps.any():
            words, rows = arrow_columns.factorise(column.filter(pa.array(gaps)).fill_null(""))
            mark = self._table.wanted.decimal or self._sheet.mark
            are_gaps = [cell_parsing.is_gap(word, named, has_numbers, mark) for word in words]
            gaps[gaps] = np.take(are_gaps, rows)
        return gaps

    def variety(self) -> int:
        """Returns the number of different cells; 0 for lists, which cannot be compared."""
        column = arrow_columns.cells_of(self._sheet.columns[self._place], self._rows)
        return 0 if column.type.num_fields else len(column.unique())

    def words(self) -> tuple[list[str], NDArray[Any]]:
        """Returns categories, and each row's place among them."""
        distinct, rows = self._coded_names()
        if arrow_columns.is_numeric(self._cells):
            self._warn_of_lost_spelling({*map(spelling_key, distinct)})
        return [self._category(word) for word in distinct], rows

    def _warn_of_lost_spelling(self, numbers: set[str]) -> None:
        """Warn if one of these numbers can be two categories, such as 250.1 and 250.10."""
        spelling: dict[str, str] = {}
        for word in self._table.rules[self._place].column.categories or ():
            other = spelling.setdefault(spelling_key(word), word)
            if other != word and spelling_key(word) in numbers:
                self._warn(
                    f"the cells are numbers, so the categories {other!r} and {word!r} cannot be "
                    "told apart. Pass the original file, or give pandas dtype=str"
                )

    def _category(self, cell: str) -> str:
        """As ``cell_parsing.category``, and a decimal comma becomes a point unless the user lists
        it.
        """
        word = cell_parsing.category(cell)
        listed = self._table.rules[self._place].column.categories or ()
        if WITH_COMMA.fullmatch(word) and word not in listed and self._table.has_decimal_comma:
            return word.replace(",", ".")
        return word

    def identifiers(self, kind: str) -> NDArray[np.str_]:
        """Returns each row's client, group or time as the file spells them."""
        words, rows = self._coded_names()
        names: NDArray[np.str_] = np.array(words, np.str_)[rows]
        if pa.types.is_float32(self._cells.type):
            is_long = np.abs(self._cells.to_numpy()) > EXACT_IN_FLOAT32
            if is_long.any():
                self._refuse(
                    int(np.argmax(is_long)),
                    f"the column is float32, which has rounded this long number, so several "
                    f"{kind}s may now have the same name. Export it as integers or as text.",
                )
        if name := min(filter(SHORTENED.fullmatch, words), default=None):
            self._refuse(
                int(np.argmax(names == name)),
                f"a program saved this long number as {name}, so several {kind}s may now have "
                f"the same name. Export the column as text, or name another column in {kind}=.",
            )
        return names

    @cached_property
    def _cells(self) -> ArrowColumn:
        """The cells. Raises: UserError if a column of numbers has an empty cell."""
        column = arrow_columns.cells_of(self._sheet.columns[self._place], self._rows)
        if not column.null_count:
            return column
        if not arrow_columns.is_text(column):
            row = int(np.flatnonzero(column.is_null().to_numpy())[0])
            self._refuse(row, self._remedies.missing(""))
        return column.fill_null("")

    @cached_property
    def trimmed(self) -> ArrowColumn:
        """The cells of the example rows, without blanks around text."""
        return (
            compute.utf8_trim_whitespace(self._cells)
            if arrow_columns.is_text(self._cells)
            else self._cells
        )

    def _names(self) -> NDArray[np.str_]:
        """Returns a column as text. Raises: UserError for an empty or unreadable cell."""
        words, rows = self._coded_names()
        names: NDArray[np.str_] = np.array(words, np.str_)[rows]
        return names

    def _coded_names(self) -> tuple[list[str], NDArray[Any]]:
        if self._cells.type.num_fields:
            self._refuse(
                0, f"the cells have the type {self._cells.type}. {self._remedies.other_column()}"
            )
        distinct, rows = arrow_columns.factorise(self.trimmed)
        words = [*map(cell_parsing.normalise_text, distinct)]
        is_float = pa.types.is_floating(self._cells.type)
        for code, word in enumerate(words):
            if not word or (is_float and word == "nan"):
                self._refuse(int(np.argmax(rows == code)), self._remedies.missing(""))
            if self._sheet.has_undecoded and UNDECODED in word:
                self._sheet.check_decoded(word, self._where(int(np.argmax(rows == code))))
        return words, rows

    def _cast(self, column: ArrowColumn, whole: bool) -> NDArray[Any] | None:
        """Returns plain numbers with one decimal mark. None: the cells must be read one by one.

        whole: whether to return int64 if all numbers are whole, and else float32. Without it, the
        caller rounds the numbers.
        """

        def has(mark: str) -> bool:
            return bool(compute.any(compute.match_substring(column, mark)).as_py())

        mark = self._table.wanted.decimal or self._sheet.mark
        if mark is None and arrow_columns.may_have_thousands(column):
            return None
        if mark != "." and has(","):
            if has("."):
                return None
            column = compute.replace_substring(column, ",", ".")
        elif mark == "," and has("."):
            return None
        # Only the cast to whole numbers reads 0x1F.
        for kind in [pa.int64(), pa.float64()] if whole else [pa.float64(), pa.int64()]:
            with suppress(pa.ArrowInvalid):
                array: NDArray[Any] = column.cast(kind).to_numpy()
                is_rounded = whole and array.dtype.kind != "i"
                return as_floats(array) if is_rounded else array
        return None

    def _parse_numbers(self, whole: bool) -> Values:
        """Returns the numbers in a column of text. Raises: NoNumber; UserError."""
        if (array := self._cast(self.trimmed, whole)) is not None:
            return Values(array)
        words, rows = arrow_columns.factorise(self.trimmed)
        if cell_parsing.are_booleans(words):
            return Values(
                np.array([cell_parsing.TRUTH_VALUES[word.lower()] for word in words], np.int64)[
                    rows
                ]
            )
        table = self._table
        try:
            numbers = cell_parsing.parse_numbers(
                words, table.wanted.decimal, lambda: table.likely_marks(words)
            )
        except cell_parsing.NoNumber:
            raise
        except cell_parsing.AmbiguousCell as error:
            self._refuse_cell(error.cell, str(error))
        if numbers.doubt:
            self._warn(numbers.doubt)
        values: NDArray[Any] = np.array(numbers.spelled, np.float64)
        if whole:
            values = as_floats(values)
            with suppress(pa.ArrowInvalid):
                values = pa.array(numbers.spelled, pa.string()).cast(pa.int64()).to_numpy()
        return Values(values[rows], numbers.unit)

    def _required_numbers(self, whole: bool) -> Values:
        """As ``_parse_numbers``, but each error names its line and a remedy."""
        try:
            return self._parse_numbers(whole)
        except cell_parsing.NoNumber as error:
            self._refuse_cell(error.cell, self._remedies.no_number(error))

    def _finite(self, array: NDArray[Any]) -> NDArray[Any]:
        """Returns the array. Raises: UserError for the first row with NaN or infinity."""
        if not (is_finite := np.isfinite(array)).all():
            row = int(is_finite.argmin())
            cell = str(self.trimmed[row])
            self._refuse(
                row, f"{cell} is not a finite 32-bit number. {self._remedies.correct(cell)}"
            )
        return array

    def _warn(self, said: str) -> None:
        """Add a warning about this column."""
        self._table.doubts.append(
            f"{self._name}: {said}".replace(ascii(cell_parsing.OWN)[1:-1], "")
        )

    def _warn_of_lost_digits(self, array: NDArray[Any]) -> None:
        """Warn if 007 is read as a number, or if a whole number is too long for the dtype."""
        first = self._cells[:SAMPLE_ROWS]
        has_whole = (np.rint(array[:SAMPLE_ROWS]) == array[:SAMPLE_ROWS]).any()
        if has_whole and arrow_columns.is_text(first) and arrow_columns.has_codes(first):
            code = next(filter(_CODE.fullmatch, compute.utf8_trim_whitespace(first).to_pylist()))
            self._warn(f"{code} is read as {int(code)}")
        for row in np.flatnonzero(np.abs(array) >= EXACT_IN_FLOAT32)[:_LONG].tolist():
            cell = _WHOLE.match(str(self._cells[row]).strip())
            if cell and int(cell[0]) != int(array[row]):
                remedy = "If it is a code, add the column to categories=[…]"
                self._warn(f"{cell[0]} is read as {int(array[row])}. {remedy}")
                return

    def _refuse_cell(self, cell: str, why: str) -> NoReturn:
        """Raises: UserError for the first row that has this cell."""
        words, rows = arrow_columns.factorise(self.trimmed)
        self._refuse(int(np.argmax(rows == words.index(cell))), why)

    def _refuse(self, row: int, why: str) -> NoReturn:
        where = self._where(row)
        if self._sheet.has_undecoded:  # only a text has this, so its cell is a str
            cell = self._sheet.columns[self._place][self._rows[row]].as_py()
            self._sheet.check_decoded(str(cell), where)
        why = why.replace(ascii(cell_parsing.OWN)[1:-1], "")
        error = BadCell(f"{where}: {why}")
        error.place, error.row = self._place, int(self._rows[row])
        raise error

    def _where(self, row: int) -> str:
        place = self._sheet.place(int(self._rows[row]))
        return f"{self._table.source}, {place}, column {self._name!r}"
