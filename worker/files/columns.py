"""Decides what the cells of a table's columns are: ``Column.target`` finds out whether a target has
numbers or classes, and ``FileTable.features`` finds the columns to learn from.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from typing import Any, NamedTuple, NoReturn

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray
from pyarrow import compute

from fluffle.base.errors import nearest
from fluffle.schemas import UserError
from fluffle.worker.aliases import ArrowColumn
from fluffle.worker.data.raw_table import Rule
from fluffle.worker.files import arrow, cells
from fluffle.worker.files.dropping import to_drop
from fluffle.worker.files.rows import example_rows, rows_of_empty_cells
from fluffle.worker.files.sheets import ENCODE, ColumnRequest, NoRows, Sheet, same_name
from fluffle.worker.files.understood import several, some

#: The names that pandas gives to a column of row numbers. The first name is in files that pandas
#: saved. The second name appears when pandas reads a column without a name.
_INDEX = re.compile(r"__index_level_\d+__")
_UNNAMED = re.compile(r"(?:Unnamed: \d+(?:\.\d+)*)?")
#: Text such as 1.234 or 1,234: a number with three decimals, or a number above a thousand.
_THOUSAND = r"^\s*[-+]?[1-9][0-9]{0,2}[.,][0-9]{3}\s*$"
#: A long number as spreadsheets save it: with 15 digits, so that the last digits are lost.
_SHORTENED = re.compile(r"\d(?:[.,]\d+)?E\+\d+|\d{16}\.0", re.IGNORECASE)
#: The number of rows in which Fluffle looks for codes that begin with a zero.
_SAMPLE = 1000
_WITH_COMMA = re.compile(r"-?[0-9]+,[0-9]+")
_CODE = re.compile(r"0[0-9]+")
#: The limit up to which float32 can represent all whole numbers exactly.
_EXACT = 2**24
#: This whole number and smaller numbers often stand for a missing value.
_PLACEHOLDER = -9
#: The numbers 99, 999, 9999 and so on often stand for a missing value.
_NINES = 99
#: Up to this number of different cells, a target can be classes although no cell repeats.
_FEW_CLASSES = 12
#: More different dates or measured values than this are not meant as classes.
_MAX_DOUBTFUL = 100
_AS_CLASSES = 'If the cells are classes, add target_kind="classes".'
_TRUTHS = {"true": 1, "false": 0, "1": 1, "0": 0}


class Values(NamedTuple):
    """The cells of a column as an array, shape (rows,), and their unit or ""."""

    array: NDArray[Any]
    unit: str = ""


class FileTable:
    """The examples in a table file, by column."""

    def __init__(self, source: str, sheet: Sheet, wanted: ColumnRequest) -> None:
        self.source = source
        self.sheet = sheet
        self.wanted = wanted
        self._places: dict[str, list[int]] = {}
        self._alike: dict[str, list[int]] = {}
        for place, name in enumerate(sheet.names):
            self._places.setdefault(name, []).append(place)
            self._alike.setdefault(same_name(name), []).append(place)
        self._named = {self._place(name) for name in wanted.named}
        #: The rows of the sheet that are examples.
        self.rows, others = example_rows(sheet, wanted.keep_totals)
        #: The number of rows that are not examples, by kind.
        self.left_out = sheet.left_out + Counter(others)
        #: By column: the number of cells for which ``drop_rows_with`` has left out a row.
        self.missing: Counter[str] = Counter()
        #: Warnings about cells that can have two meanings.
        self.doubts: list[str] = [*sheet.doubts]
        if not len(self.rows):
            raise NoRows(f"{source} has no rows")
        targets = [*map(self._place, wanted.targets)]
        places = Counter([*targets, *map(self._place, wanted.features or ())])
        if twice := [sheet.names[place] for place, count in places.items() if count > 1]:
            self.doubts.append(f"target= and features= together name {some(twice)} twice")
        is_classes = wanted.classes is not None or wanted.target_kind == "classes"
        #: The places of the columns that are read as numbers.
        self._numeric = set() if is_classes else {*targets}
        #: The columns that ``features=`` leaves out.
        self.unread: list[str] = []
        #: The rule of each feature, by its place.
        self.rules: dict[int, Rule] = {}

    def __getitem__(self, name: str) -> Column:
        """Returns this column. Raises: UserError if the file has none or several."""
        return Column(self, self._place(name))

    def features(self, may_be_empty: Callable[[str], bool]) -> tuple[list[str], list[str]]:
        """Returns the columns to learn from, and a list of the other columns that are left out.

        may_be_empty: says for a column's name whether it is a feature even without a value.
        """
        listed = self.wanted.features
        features = list(listed or ())
        left_out = []
        empty = []
        unused = []
        for place, name in enumerate(self.sheet.names):
            column = Column(self, place)
            if place in self._named:
                continue
            if column.is_empty() and not (name and may_be_empty(name)):
                empty.append(name)
            elif not self.wanted.keep_index and (index := column.kind_of_index()):
                left_out.append(f"column {name or place + 1} ({index})")
            elif listed is not None or name in self.sheet.from_folders:
                unused.append(name or str(place + 1))
            else:
                features.append(name)
        if "" in features and not self.wanted.keep_index:
            self.doubts.append(
                f"column {self.sheet.names.index('') + 1} has no name, and is read as a feature. "
                "To leave it out, list the others in features=[…]"
            )
        if empty:
            names = some([name for name in empty if name])
            left_out.append(several(len(empty), "empty column") + (f" ({names})" if names else ""))
        self.unread = unused
        if unused:
            left_out.append(f"{several(len(unused), 'column')} ({some(unused)})")
        return features, left_out

    def use(self, features: Sequence[Rule]) -> None:
        """Set the features, and leave out the rows that ``drop_rows_with`` names. Unless it names
        columns, the cells of the features, the targets and the client count. Raises: UserError.
        """
        self.rules = {self._place(rule.column.name): rule for rule in features}
        self._numeric.update(
            at for at, rule in self.rules.items() if rule.column.categories is None
        )
        for cell, places in self._dropped():
            has_cell = np.zeros(len(self.rows), bool)
            for place in places:
                column = arrow.cells_of(self.sheet.columns[place], self.rows)
                found = arrow.equal_to(column, cell) | arrow.bare(column, cell + cells.OWN)
                self.missing[self.sheet.names[place]] += int(found.sum())
                has_cell |= found
                if found.any():
                    self._doubt_dropping(place, cell)
            self.rows = self.rows[~has_cell]
            self.left_out[f"row with {cell or 'an empty cell'}"] += int(has_cell.sum())
        if not len(self.rows):
            raise NoRows(f"{self.source} has no rows except those that drop_rows_with= leaves out")

    def with_empty_rows(self) -> NDArray[np.int64]:
        """Returns the examples, and the rows of empty cells between them."""
        if not self.left_out.pop("empty row", 0):
            return self.rows
        return np.union1d(self.rows, rows_of_empty_cells(self.sheet, int(self.rows[-1])))

    def _dropped(self) -> list[tuple[str, set[int]]]:
        """Returns each cell of ``drop_rows_with``, and the places of the columns that count."""
        given = self.wanted.drop_rows_with
        if isinstance(given, Mapping):
            return [(str(cell), {self._place(name)}) for name in given for cell in given[name]]
        return [(str(cell), self._numeric | self._named | self.rules.keys()) for cell in given]

    def _doubt_dropping(self, place: int, cell: str) -> None:
        """Warn if rows are left out for a cell that ``fill`` is meant for."""
        rule = self.rules.get(place)
        if rule is None or isinstance(self.wanted.drop_rows_with, Mapping):
            return
        has_fill = rule.column.fill is not None or "fill" in rule.to_learn
        doubt = (
            "drop_rows_with= also leaves out rows that fill= would fill. To keep them, name the "
            f"columns, as in drop_rows_with={{{self.wanted.targets[0]!r}: [{cell!r}]}}"
        )
        if has_fill and cells.is_missing(cell) and doubt not in self.doubts:
            self.doubts.append(doubt)

    def with_words(self) -> list[str]:
        """Returns the features that begin with only words, or are already read as categories."""
        return [
            rule.column.name
            for place, rule in self.rules.items()
            if rule.column.categories is not None or self._begins_with_words(place)
        ]

    def _begins_with_words(self, place: int) -> bool:
        column = self.sheet.columns[place]
        if not arrow.is_text(column):
            return False
        first = {cell.strip() for cell in arrow.texts(column.take(self.rows[:_SAMPLE]))}
        words = [cell for cell in first if not cells.is_missing(cell)]
        are_others = (cells.number(word) or cells.is_date(word) for word in words)
        return not _are_truths(words) and not any(are_others)

    def likely_marks(self, words: Sequence[str]) -> set[str]:
        """Returns the decimal marks that are likely for cells such as 1.234 or 1,234.

        Columns that are not read may contain lists or notes, such as ``1,5``. They never turn a
        point into a thousands separator.
        """
        if self._marks_in_use:
            return self._marks_in_use
        if self.sheet.mark or not any("," in word for word in words):
            return {"."}
        return self._marks_in(range(len(self.sheet.columns)))

    @property
    def has_decimal_comma(self) -> bool:
        """Whether the user, or else the columns of numbers, say so."""
        mark = self.wanted.decimal or self.sheet.mark
        return mark == "," if mark else self._marks_in_use == {","}

    @cached_property
    def _marks_in_use(self) -> set[str]:
        return self._marks_in(self._numeric)

    def marks_in_named(self) -> set[str]:
        """Returns the decimal marks that the named columns certainly use."""
        return self._marks_in(self._named)

    def _marks_in(self, places: Iterable[int]) -> set[str]:
        """Returns the decimal marks that the cells of these columns certainly use."""
        marks: set[str] = set()
        for place in places:
            if arrow.is_text(self.sheet.columns[place]):
                marks |= cells.evidence(Column(self, place).trimmed.unique().to_pylist())
        return marks

    def _place(self, name: str) -> int:
        places = self._places.get(name) or self._alike.get(same_name(name), [])
        if len(places) == 1:
            return places[0]
        if places:
            raise UserError(
                f"{self.source} has several columns with the name {name!r}. Rename them, or list "
                "other columns in features=[…]."
            )
        near = nearest(name, self.sheet.names)
        meant = f". Did you mean {near!r}?" if near else "."
        there = " ".join(some(self.sheet.names, 20).split())
        said = f"{self.source} has no column {name!r}{meant} Its columns: {there}"
        if not near and self._header_looks_like_row():
            said += (
                ". These look like cells. If the table has no header, name its "
                f"{len(self.sheet.names)} columns in names=[…]."
            )
        raise UserError(said)

    def _header_looks_like_row(self) -> bool:
        """Returns whether a column's name is a number, or one of the column's first cells."""
        return self.sheet.may_lack_header and any(
            cells.number(name) or (name and arrow.bare(column[:_SAMPLE], name).any())
            for name, column in zip(self.sheet.names, self.sheet.columns, strict=True)
        )


class Column:
    """One column of the examples. An error about a cell names its line and column."""

    def __init__(self, table: FileTable, place: int, rows: NDArray[np.int64] | None = None) -> None:
        """rows: those of the sheet. Default: all examples."""
        self._rows = table.rows if rows is None else rows
        self._table = table
        self._sheet = table.sheet
        self._place = place
        self._name = table.sheet.names[place]

    def target(self) -> Values:
        """Decides whether a target has numbers or classes. Classes are text, whole numbers are
        int64, and other numbers are float32. Raises: UserError.
        """
        wanted = self._table.wanted
        if wanted.classes is not None:
            return Values(self._declared(set(map(str, wanted.classes))))
        if wanted.target_kind == "classes":
            return Values(self._names())
        if not arrow.is_text(self._cells):
            return self._typed()
        if wanted.target_kind == "numbers":
            return self._target_of_numbers()
        # Most targets are plain numbers. Only other cells are looked at one by one.
        array = self._cast(self._cells, whole=True)
        has_codes = (array is None or array.dtype.kind == "i") and arrow.has_codes(self._cells)
        if array is not None and not has_codes:
            return Values(self._finite(array))
        words, rows = arrow.coded(self.trimmed)
        if "" in words:
            self._refuse_cell("", self._missing(""))
        if _are_truths(words):
            return self._target_of_numbers()
        numbers = [cells.number(word) for word in words]
        if not all(numbers):
            self._check_words(words, rows, np.array([*map(bool, numbers)]))
        elif has_codes and len({word.lstrip("0") for word in words}) < len(words):
            self._note(f"numbers with and without a zero in front are the same. {_AS_CLASSES[:-1]}")
            return self._target_of_numbers()
        elif not has_codes:
            try:
                values = self._parsed(whole=True)
            except cells.NoNumber as error:
                self._doubt_classes(words, error.cell, str(error))
            else:
                return values._replace(array=self._finite(values.array))
        return Values(self._names())

    def _target_of_numbers(self) -> Values:
        try:
            values = self._parsed(whole=True)
        except cells.NoNumber as error:
            self._refuse_number(error)
        return values._replace(array=self._finite(values.array))

    def _typed(self) -> Values:
        """Returns a target that has a type in the file."""
        column = self._cells
        if pa.types.is_temporal(column.type) and self._table.wanted.target_kind is None:
            words, _ = arrow.coded(column)
            self._doubt_classes(words, words[0], f"{words[0]!r} is a date or a time")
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
            if cells.is_date(first):
                self._doubt_classes(words, first, f"{first!r} is a date or a time")
            elif cells.look_measured(words):
                self._doubt_classes(words, first, f"{first!r} looks like a number with extra text")
            return
        if all(map(cells.may_be_missing, others)):
            self._refuse_cell(first, f"{self._missing(first)} {_AS_CLASSES}")
        with_number = int(are_numbers[rows].sum())
        why = f"{first!r} is not a number, but {with_number:,} of {len(rows):,} cells are"
        # Labels such as 0, 1, 2, 3+ repeat. A typing error is rare among many different numbers.
        numbers = [word for word, is_number in zip(words, are_numbers, strict=True) if is_number]
        are_grades = len(numbers) <= _FEW_CLASSES and all(map(str.isdecimal, numbers))
        if not are_grades and len(rows) - with_number < len(numbers):
            self._refuse_cell(first, f"{why}. {self._correct(first)} {_AS_CLASSES}")
        self._doubt_classes(words, first, why, most=len(rows))

    def _doubt_classes(
        self, words: Sequence[str], cell: str, why: str, most: int = _MAX_DOUBTFUL
    ) -> None:
        """Warn that the words are read as classes. Raises: UserError if hardly any word repeats, or
        if there are more than ``most`` words.
        """
        if len(words) > max(_FEW_CLASSES, min(most, len(self._cells) // 2)):
            self._refuse_cell(cell, f"{why}. Write plain numbers in one unit. {_AS_CLASSES}")
        self._note(f'{why}. The cells are read as classes. To confirm, add target_kind="classes"')

    def numbers(self, dtype: type[np.generic] = np.float32) -> Values:
        """Returns finite numbers. Raises: UserError."""
        if arrow.is_numeric(self._cells):
            values = Values(np.asarray(self._cells.to_numpy()))
        elif not arrow.is_text(self._cells):
            kind = self._cells.type
            what = "dates" if pa.types.is_temporal(kind) else f"cells of type {kind}"
            self._refuse(0, f"the column has {what}, not numbers. {self._other_column()}")
        # Do not trim the column first, because trimming takes longer than reading the numbers.
        elif (plain := self._cast(self._cells, whole=False)) is not None:
            values = Values(plain)
        else:
            try:
                values = self._parsed(whole=False)
            except cells.NoNumber as error:
                self._refuse_number(error)
        array = values.array
        if dtype is np.float32:
            self._note_what_is_lost(array)
            array = arrow.single(array)
        return Values(self._finite(array.astype(dtype, copy=False)), values.unit)

    def present(self, rule: Rule) -> tuple[NDArray[np.bool_], Column]:
        """Returns which examples have a value, and the column of these. Raises: UserError for a
        cell that ``missing=`` names, if the rule does not say what to do with it.
        """
        gaps = np.zeros(len(self._rows), bool)
        if not (rule.takes_gaps or rule.column.missing):
            return ~gaps, self
        column = arrow.cells_of(self._sheet.columns[self._place], self._rows)
        has_numbers = rule.column.categories is None
        if arrow.is_text(column):
            words, rows = arrow.coded(column.fill_null(""))
            mark = self._table.wanted.decimal or self._sheet.mark
            named = rule.column.missing
            are_gaps = [cells.is_gap(word, named, has_numbers, mark) for word in words]
            gaps = np.array(are_gaps)[rows]
        else:
            for cell in ("", *rule.column.missing):
                gaps |= arrow.equal_to(column, cell)
        if self._place in self._sheet.uncomputed:
            gaps &= ~arrow.bare(column, "")  # these are refused as formulas without a result
        if gaps.any() and not rule.takes_gaps:
            row = int(gaps.argmax())
            self._refuse(row, self._missing(arrow.texts(column.slice(row, 1))[0].strip()))
        return ~gaps, Column(self._table, self._place, self._rows[~gaps])

    def variety(self) -> int:
        """Returns the number of different cells; 0 for lists, which cannot be compared."""
        column = arrow.cells_of(self._sheet.columns[self._place], self._rows)
        return 0 if column.type.num_fields else len(column.unique())

    def words(self) -> tuple[list[str], NDArray[Any]]:
        """Returns categories, and each row's place among them. Raises: UserError."""
        distinct, rows = self._coded_names()
        return [self._category(word) for word in distinct], rows

    def _category(self, cell: str) -> str:
        """A number with a decimal comma gets a point, unless the user has listed it as it is."""
        word = cells.category(cell)
        listed = self._table.rules[self._place].column.categories or ()
        if _WITH_COMMA.fullmatch(word) and word not in listed and self._table.has_decimal_comma:
            return word.replace(",", ".")
        return word

    def identifiers(self, kind: str) -> NDArray[np.str_]:
        """Returns each row's client, group or time as the file spells them. Raises: UserError."""
        names = self._names()
        for name in np.unique(names).tolist():
            if _SHORTENED.fullmatch(name):
                self._refuse(
                    int(np.argmax(names == name)),
                    f"a program saved this long number as {name}, so several {kind}s may now have "
                    f"the same name. Export the column as text, or name another column in {kind}=.",
                )
        return names

    def is_empty(self) -> bool:
        column = self._sheet.columns[self._place]
        if self._place in self._sheet.uncomputed:
            return False
        return bool(arrow.bare(column[:1], "").all() and arrow.bare(column, "").all())

    def kind_of_index(self) -> str:
        """If the column only identifies the rows, returns how, such as "row numbers". Else ""."""
        if _INDEX.fullmatch(self._name):
            return "row numbers"
        if self._name in self._sheet.index:
            return "pandas' index"
        if _UNNAMED.fullmatch(self._name) and self._has_row_numbers():
            return "row numbers"
        if not self._name and not self._place and self._has_row_names():
            return "row names"
        return ""

    def _has_row_names(self) -> bool:
        """Returns whether the column has a different text in each row."""
        return arrow.is_text(self._cells) and len(self.trimmed.unique()) == len(self._cells)

    def _has_row_numbers(self) -> bool:
        """Returns whether the cells are unique whole numbers, or count up and restart at 0."""
        try:
            numbers = self.trimmed.cast(pa.int64()).to_numpy()
        except pa.ArrowInvalid:
            return False
        # If a column without a name is not the first one, its numbers may not be row numbers.
        is_usual = not self._place or bool(self._name)
        once = is_usual and len(np.unique(numbers)) == len(numbers)
        return once or bool(np.all((np.diff(numbers) == 1) | (numbers[1:] == 0)))

    @cached_property
    def _cells(self) -> ArrowColumn:
        """The cells. Raises: UserError if a column of numbers has an empty cell."""
        column = arrow.cells_of(self._sheet.columns[self._place], self._rows)
        if arrow.is_text(column):
            return column.fill_null("")
        if column.null_count:
            row = int(np.flatnonzero(column.is_null().to_numpy())[0])
            self._refuse(row, self._missing(""))
        return column

    @cached_property
    def trimmed(self) -> ArrowColumn:
        """The cells of the example rows, without blanks around text."""
        return (
            compute.utf8_trim_whitespace(self._cells) if arrow.is_text(self._cells) else self._cells
        )

    def _declared(self, classes: set[str]) -> NDArray[np.str_]:
        """Returns the classes that the user has listed. 1.0 becomes 1 if 1 is listed."""
        names = self._names()
        for name in np.unique(names).tolist():
            if name not in classes and (whole := re.sub(r"\.0+$", "", name)) in classes:
                names[names == name] = whole
        return names

    def _names(self) -> NDArray[np.str_]:
        """Returns a column as text. Raises: UserError for an empty or unreadable cell."""
        words, rows = self._coded_names()
        names: NDArray[np.str_] = np.array(words, np.str_)[rows]
        return names

    def _coded_names(self) -> tuple[list[str], NDArray[Any]]:
        if self._cells.type.num_fields:
            self._refuse(0, f"the cells have the type {self._cells.type}. {self._other_column()}")
        distinct, rows = arrow.coded(self.trimmed)
        words = [*map(cells.seen, distinct)]
        is_float = pa.types.is_floating(self._cells.type)
        for code, word in enumerate(words):
            if not word or (is_float and word == "nan"):
                self._refuse(int(np.argmax(rows == code)), self._missing(""))
            if self._sheet.is_code_page and not word.isascii():
                why = f"{word!r} is not text in utf-8: {ENCODE}"
                self._refuse(int(np.argmax(rows == code)), why)
        return words, rows

    def _cast(self, column: ArrowColumn, whole: bool) -> NDArray[Any] | None:
        """Returns plain numbers with one decimal mark. None: the cells must be read one by one.

        whole: whether to return int64 if all numbers are whole.
        """

        def has(mark: str) -> bool:
            return bool(compute.any(compute.match_substring(column, mark)).as_py())

        mark = self._table.wanted.decimal or self._sheet.mark
        if mark is None and arrow.matching(column, _THOUSAND).any():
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
                return array if array.dtype.kind == "i" else arrow.single(array)
        return None

    def _parsed(self, whole: bool) -> Values:
        """Returns the numbers in a column of text. Raises: NoNumber; UserError."""
        if (array := self._cast(self.trimmed, whole)) is not None:
            return Values(array)
        words, rows = arrow.coded(self.trimmed)
        if _are_truths(words):
            return Values(np.array([_TRUTHS[word.lower()] for word in words], np.int64)[rows])
        table = self._table
        try:
            numbers = cells.plain(words, table.wanted.decimal, lambda: table.likely_marks(words))
        except cells.NoNumber:
            raise
        except cells.Unclear as error:
            self._refuse_cell(error.cell, str(error))
        if numbers.doubt:
            self._note(numbers.doubt)
        values = arrow.single(np.array(numbers.spelled, np.float64))
        if whole:
            with suppress(pa.ArrowInvalid):
                values = pa.array(numbers.spelled, pa.string()).cast(pa.int64()).to_numpy()
        return Values(values[rows], numbers.unit)

    def _finite(self, array: NDArray[Any]) -> NDArray[Any]:
        """Returns the array. Raises: UserError for the first row with NaN or infinity."""
        if len(wrong := np.flatnonzero(~np.isfinite(array))):
            row = int(wrong[0])
            cell = str(self.trimmed[row])
            self._refuse(row, f"{cell} is not a finite 32-bit number. {self._correct(cell)}")
        self._note_placeholder(array)
        return array

    def _note(self, said: str) -> None:
        """Add a warning about this column."""
        self._table.doubts.append(f"{self._name}: {said}".replace(ascii(cells.OWN)[1:-1], ""))

    def _note_what_is_lost(self, array: NDArray[Any]) -> None:
        """Add a note if 007 is read as a number, or if float32 rounds two numbers to one."""
        first = self._cells[:_SAMPLE]
        if arrow.is_text(first) and arrow.has_codes(first):
            code = next(filter(_CODE.fullmatch, compute.utf8_trim_whitespace(first).to_pylist()))
            self._note(f"{code} is read as {int(code)}")
        if len(array) and float(np.abs(array).max()) >= _EXACT:
            with suppress(pa.ArrowInvalid):
                exact = np.unique(self._cells.cast(pa.int64()).to_numpy())
                same = np.flatnonzero(np.diff(arrow.single(exact)) == 0)
                if len(same):
                    lower, upper = exact[same[0] : same[0] + 2]
                    self._note(
                        f"{lower} and {upper} are the same 32-bit number. If the difference "
                        "matters, subtract a constant from the column"
                    )

    def _note_placeholder(self, array: NDArray[Any]) -> None:
        """Add a note if the column has a number that often stands for a missing value. For example,
        -999 may be the only negative value, or 999 may be far above all other values.
        """
        if array.dtype.kind not in "iuf":
            return
        lowest = array.min(initial=0)
        highest = array.max(initial=0)
        is_nines = highest >= _NINES and not highest % 1 and not f"{highest:.0f}".strip("9")
        if lowest <= _PLACEHOLDER and not lowest % 1 and array[array < 0].max() == lowest:
            placeholder = int(lowest)
        elif is_nines and array[array < highest].max(initial=0) < highest / 5:
            placeholder = int(highest)
        else:
            return
        rows = several(int((array == placeholder).sum()), "row")
        said = f"{placeholder} in {rows} is read as a number"
        rule = self._table.rules.get(self._place)
        remedy = f"add {self._to_drop(str(placeholder))}"
        if rule is not None and self._table.wanted.is_like:
            remedy = "empty these cells"
        elif rule is not None and rule.takes_gaps:
            remedy = f"add missing={{{self._name!r}: [{placeholder}]}}"
        self._note(f"{said}. If it means a missing value, {remedy}")

    def _missing(self, cell: str) -> str:
        """Returns the message about a cell without a value."""
        if cell:
            return f"{cell!r} is a missing value. {self._correct(cell)}"
        if self._place in self._sheet.uncomputed:
            return (
                "the formula has no stored result. Open the workbook in a spreadsheet, recalculate "
                f"it and save it. {self._other_column()}"
            )
        return f"{self._sheet.empty}. {self._correct(cell)}"

    def _correct(self, cell: str) -> str:
        table = self._table
        said = f"Correct the cell, or leave out such rows with {self._to_drop(cell)}."
        if table.wanted.only_inputs:
            said = "Correct the cell."
        rule = table.rules.get(self._place)
        if rule is None or rule.takes_gaps:
            return said
        if table.wanted.is_like:
            return f"{said} The training data were read without fill= for this column."
        if rule.column.name in table.with_words():
            return f"{said} {self._as_categories()}"
        if cell.lstrip("+-").lower().startswith("inf"):
            return said
        if any(one.takes_gaps and one.column.categories is None for one in table.rules.values()):
            return f"{said} To fill such cells, add {self._name!r}: 'mean' to fill=."
        return f"{said} To fill such cells, add fill='mean'."

    def _to_drop(self, cell: str) -> str:
        return to_drop(self._table.wanted, self._table.rules.values(), self._name, cell)

    def _as_categories(self) -> str:
        """Returns the remedy for all features with words at once."""
        table = self._table
        names = dict.fromkeys([*table.with_words(), table.rules[self._place].column.name])
        return f"If the cells are categories, write categories={[*names]!r}."

    def _other_column(self) -> str:
        """Returns the remedy that does without this column."""
        wanted = self._table.wanted
        if same_name(self._name) in map(same_name, wanted.targets):
            return "To learn another column, change target=."
        if wanted.client and same_name(self._name) == same_name(wanted.client):
            return "To use another column, change client=."
        if wanted.is_like:
            return "The training data have numbers in this column."
        return "To leave the column out, list the others in features=[…]."

    def _refuse_number(self, error: cells.NoNumber) -> NoReturn:
        """Raises: UserError for a cell that had to be a number."""
        if cells.is_missing(error.cell):
            self._refuse_cell(error.cell, self._missing(error.cell))
        table = self._table
        remedies = ["Correct it.", self._other_column()]
        rule = table.rules.get(self._place)
        if rule is not None and not table.wanted.is_like and not cells.is_date(error.cell):
            remedies.append(self._as_categories())
            if rule.column.name not in table.with_words() and not cells.number(error.cell):
                fill = "" if rule.takes_gaps else ", fill='mean'"
                remedies.append(f"If it means a missing value, add missing={[error.cell]!r}{fill}.")
        self._refuse_cell(error.cell, f"{error}. {' '.join(remedies)}")

    def _refuse_cell(self, cell: str, why: str) -> NoReturn:
        """Raises: UserError for the first row that has this cell."""
        words, rows = arrow.coded(self.trimmed)
        self._refuse(int(np.argmax(rows == words.index(cell))), why)

    def _refuse(self, row: int, why: str) -> NoReturn:
        where = self._sheet.place(int(self._rows[row]))
        why = why.replace(ascii(cells.OWN)[1:-1], "")
        raise UserError(f"{self._table.source}, {where}, column {self._name!r}: {why}")


def _are_truths(words: Sequence[str]) -> bool:
    return all(word.lower() in _TRUTHS for word in words)
