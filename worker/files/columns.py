"""Decides what the cells of a table's columns are: ``Column.target`` finds out whether a target has
numbers or classes, and ``FileTable.features`` finds the columns to learn from.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import Any, NoReturn

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray
from pyarrow import compute

from fluffle.base.errors import nearest
from fluffle.schemas import UserError
from fluffle.worker.aliases import ArrowColumn
from fluffle.worker.files import arrow, cells
from fluffle.worker.files.rows import example_rows
from fluffle.worker.files.sheets import ENCODE, ColumnRequest, Sheet, same_name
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
_CODE = re.compile(r"0[0-9]+")
_NUMERIC = (pa.types.is_integer, pa.types.is_floating, pa.types.is_boolean, pa.types.is_decimal)
#: The limit up to which float32 can represent all whole numbers exactly.
_EXACT = 2**24
#: This whole number and smaller numbers often stand for a missing value.
_PLACEHOLDER = -9
#: The numbers 99, 999, 9999 and so on often stand for a missing value.
_NINES = 99
#: The end of a message about cells that can be classes.
_LIST = "list all classes in classes=[…]."
_DATE = (
    "is a date or a time, not a number or a class. If the cells are classes, list all in "
    "classes=[…]."
)


class FileTable:
    """The examples in a table file, by column."""

    def __init__(self, source: str, sheet: Sheet, wanted: ColumnRequest) -> None:
        if wanted.decimal not in (None, ".", ","):
            raise UserError(f"decimal={wanted.decimal!r} must be '.' or ','")
        #: How Fluffle has read cells that can have two meanings.
        self.readings: list[str] = [*sheet.notes]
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
        self.rows, others = example_rows(sheet)
        #: The number of rows that are not examples, by kind.
        self.left_out = sheet.left_out + Counter(others)
        if not len(self.rows):
            raise UserError(f"{source} has no rows")
        places = [self._place(name) for name in (*wanted.targets, *(wanted.features or ()))]
        for place in places:
            if places.count(place) > 1:
                raise UserError(
                    f"target= and features= together name the column {sheet.names[place]!r} twice. "
                    "Remove one of these names."
                )

    def __getitem__(self, name: str) -> Column:
        """Returns this column. Raises: UserError if the file has none or several."""
        return Column(self, self._place(name))

    def features(self) -> tuple[list[str], list[str]]:
        """Returns the columns to learn from, and a list of the other columns that are left out."""
        chosen = self.wanted.features
        found, left_out, empty, unused = [], [], [], []
        for place, name in enumerate(self.sheet.names):
            column = Column(self, place)
            if place in self._named:
                continue
            if column.is_empty():
                empty.append(name)
            elif name in self.sheet.index and not _INDEX.fullmatch(name):
                left_out.append(f"column {name} (pandas' index)")
            elif _INDEX.fullmatch(name) or (_UNNAMED.fullmatch(name) and column.has_row_numbers()):
                left_out.append(f"column {name or place + 1} (row numbers)")
            elif not name and not place and column.has_row_names():
                left_out.append("column 1 (row names)")
            elif chosen is not None:
                unused.append(name or str(place + 1))
            elif not name:
                raise UserError(
                    f"{self.source}: column {place + 1} has values but no name. Name it in the "
                    "header, or use features=[…] to list the columns to learn from."
                )
            else:
                found.append(name)
        if empty:
            names = some([name for name in empty if name])
            left_out.append(several(len(empty), "empty column") + (f" ({names})" if names else ""))
        if unused:
            left_out.append(f"{several(len(unused), 'column')} ({some(unused)})")
        return (list(chosen) if chosen is not None else found), left_out

    @cached_property
    def marks(self) -> set[str]:
        """The decimal marks that the file's cells certainly use. If the cells do not show which
        decimal mark they use, the file's delimiter determines the mark.
        """
        found: set[str] = set()
        for place, column in enumerate(self.sheet.columns):
            if arrow.is_text(column):
                found |= cells.evidence(Column(self, place).trimmed.unique().to_pylist())
        return found or ({self.sheet.mark} if self.sheet.mark else set())

    def _place(self, name: str) -> int:
        found = self._places.get(name) or self._alike.get(same_name(name), [])
        if len(found) == 1:
            return found[0]
        if found:
            raise UserError(f"{self.source} has several columns with the name {name!r}")
        near = nearest(name, self.sheet.names)
        meant = f". Did you mean {near!r}?" if near else "."
        there = " ".join(some(self.sheet.names, 20).split())
        raise UserError(f"{self.source} has no column {name!r}{meant} Its columns: {there}")


class Column:
    """One column of the examples. An error about a cell names its line and column."""

    def __init__(self, table: FileTable, place: int) -> None:
        self._table = table
        self._sheet = table.sheet
        self._place = place
        self._name = table.sheet.names[place]

    def target(self, classes: Sequence[str] | None) -> tuple[NDArray[Any], str]:
        """Decides whether a target has numbers or classes. Returns the target and its unit. Classes
        are text, whole numbers are int64, and other numbers are float32.

        classes: the words that the user lists as classes, or None.
        Raises: UserError if the kind is not clear.
        """
        if classes is not None:
            return self._declared(set(map(str, classes))), ""
        if not arrow.is_text(self._cells):
            return self._typed()
        # Most targets are plain numbers. Only other cells are looked at one by one.
        array = self._cast(self._cells, whole=True)
        are_codes = (array is None or array.dtype.kind == "i") and arrow.has_codes(self._cells)
        if array is not None and not are_codes:
            return self._finite(array), ""
        words, rows = arrow.coded(self.trimmed)
        are_numbers = np.array([cells.number(word) is not None for word in words])
        for word in words:
            if cells.is_missing(word, words):
                is_class = word and not are_numbers.any()
                or_listed = ", or list it in classes=[…] if it is a class." if is_class else ""
                self._refuse_cell(word, self._missing(word) + or_listed)
        if are_numbers.all() and are_codes:
            self._check_codes(words)
        elif are_numbers.all() or _are_truths(words):
            array, unit = self._parsed(whole=True)
            return self._finite(array), unit
        else:
            self._check_words(words, rows, are_numbers)
            self._note_unknown("class")
        return self._names(), ""

    def _typed(self) -> tuple[NDArray[Any], str]:
        """Returns a target that has a type in the file."""
        column = self._cells
        if pa.types.is_temporal(column.type):
            self._refuse(0, f"{str(column[0])!r} {_DATE}")
        whole = pa.types.is_integer(column.type) or pa.types.is_boolean(column.type)
        fits = column.type != pa.uint64() or compute.max(column).as_py() < 2**63
        return self.numbers(np.int64 if whole and fits else np.float32)

    def _check_codes(self, words: Sequence[str]) -> None:
        """Raises: UserError for 1 and 01, which may be one number or two codes."""
        bare: dict[str, str] = {}
        for word in words:
            other = bare.setdefault(word.lstrip("0"), word)
            if other != word:
                self._refuse_cell(
                    word,
                    f"{word!r} and {other!r} can be the same number or two different codes. If "
                    f"both mean the same number, write them in the same way, or {_LIST}",
                )

    def _check_words(
        self, words: Sequence[str], rows: NDArray[Any], are_numbers: NDArray[np.bool_]
    ) -> None:
        """Raises: UserError if the words may be dates or numbers, and not classes."""
        other = words[int(np.argmin(are_numbers))]
        if are_numbers.any():
            share = f"{int(are_numbers[rows].sum()):,} of {len(rows):,} cells are"
            why = f"{other!r} is not a number, but {share}. Correct it. If the words are classes, "
            self._refuse_cell(other, f"{why}list all in classes=[…].")
        if cells.is_date(other):
            self._refuse_cell(other, f"{other!r} {_DATE}")
        if rest := cells.left_of_numbers(words):
            negative = rest in cells.AFTER_NEGATIVE
            how = "write a minus before each" if negative else f"remove {rest!r}"
            why = f"{other!r} can be a number or a class. If the cells are numbers, {how}"
            self._refuse_cell(other, f"{why}. Otherwise, {_LIST}")
        if two := cells.two_spellings(words):
            why = f"{two[1]!r} is spelled {two[0]!r} in other rows. Use one spelling"
            self._refuse_cell(two[1], f"{why}, or {_LIST}")

    def numbers(self, dtype: type[np.generic] = np.float32) -> tuple[NDArray[Any], str]:
        """Returns finite numbers, shape (rows,), and their unit. Raises: UserError."""
        kind, unit = self._cells.type, ""
        if arrow.is_text(self._cells):
            # Do not trim the column first, because trimming takes longer than reading the numbers.
            array = self._cast(self._cells, whole=False)
            if array is None:
                array, unit = self._parsed(whole=False)
        elif any(is_numeric(kind) for is_numeric in _NUMERIC):
            array = np.asarray(self._cells.to_numpy())
        else:
            what = "dates" if pa.types.is_temporal(kind) else f"cells of type {kind}"
            self._refuse(0, f"the column has {what}, not numbers; {cells.CHOOSE}")
        if dtype is np.float32:
            self._note_what_is_lost(array)
            array = arrow.single(array)
        return self._finite(array.astype(dtype, copy=False)), unit

    def clients(self) -> NDArray[np.str_]:
        """Returns the clients' names as the file spells them. Raises: UserError."""
        names = self._names()
        unique = np.unique(names).tolist()
        for one in unique:
            if cells.is_missing(one, unique):
                why = self._missing(one)
            elif _SHORTENED.fullmatch(one):
                why = (
                    f"a program saved this long number as {one}, so several clients may now have "
                    "the same name. Export the column as text."
                )
            else:
                continue
            self._refuse(int(np.argmax(names == one)), why)
        self._note_unknown("client")
        return names

    def is_empty(self) -> bool:
        column = self._sheet.columns[self._place]
        return bool(arrow.bare(column[:1], "").all() and arrow.bare(column, "").all())

    def has_row_names(self) -> bool:
        """Returns whether the column has a different text in each row."""
        return arrow.is_text(self._cells) and len(self.trimmed.unique()) == len(self._cells)

    def has_row_numbers(self) -> bool:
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
        column = arrow.cells_of(self._sheet.columns[self._place], self._table.rows)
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
        names = self._names(declared=True)
        for name in np.unique(names).tolist():
            if name not in classes and (whole := re.sub(r"\.0+$", "", name)) in classes:
                names[names == name] = whole
        return names

    def _names(self, declared: bool = False) -> NDArray[np.str_]:
        """Returns a column as text. Raises: UserError for an empty cell or two spellings of a word.

        declared: whether the user lists all classes. Two classes may then differ in letter case
        only.
        """
        found, rows = arrow.coded(self.trimmed)
        words = [cells.seen(str(word)) for word in found]
        spelled: dict[str, str] = {}
        # The most frequent spelling comes first.
        for code in np.argsort(-np.bincount(rows, minlength=len(words)), kind="stable"):
            word = words[code]
            other = spelled.setdefault(cells.alike(word), word)
            if not word:
                why = self._missing(word)
            elif self._sheet.is_code_page and not word.isascii():
                why = f"{word!r} is not text in utf-8: {ENCODE}"
            elif other != word and not declared and _is_word(word) and _is_word(other):
                why = f"{word!r} is spelled {other!r} in other rows. Use one spelling."
            else:
                continue
            self._refuse(int(np.argmax(rows == code)), why)
        names: NDArray[np.str_] = np.array(words, np.str_)[rows]
        return names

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
        for kind in [pa.int64(), pa.float64()] if whole else [pa.float64()]:
            with suppress(pa.ArrowInvalid):
                array: NDArray[Any] = column.cast(kind).to_numpy()
                return array if array.dtype.kind == "i" else arrow.single(array)
        return None

    def _parsed(self, whole: bool) -> tuple[NDArray[Any], str]:
        """Returns the numbers in a column of text, and their unit. Raises: UserError."""
        if (array := self._cast(self.trimmed, whole)) is not None:
            return array, ""
        words, rows = arrow.coded(self.trimmed)
        if _are_truths(words):
            return np.array([word.lower() == "true" for word in words], np.int64)[rows], ""
        try:
            numbers, unit, reading = cells.plain(
                words, self._table.wanted.decimal, lambda: self._table.marks
            )
        except cells.Unclear as error:
            self._refuse_cell(error.cell, str(error) if error.cell else self._missing(""))
        if reading:
            self._note(reading)
        values = arrow.single(np.array(numbers, np.float64))
        if whole:
            with suppress(pa.ArrowInvalid):
                values = pa.array(numbers, pa.string()).cast(pa.int64()).to_numpy()
        return values[rows], unit

    def _finite(self, array: NDArray[Any]) -> NDArray[Any]:
        """Returns the array. Raises: UserError for the first row with NaN or infinity."""
        if len(wrong := np.flatnonzero(~np.isfinite(array))):
            row = int(wrong[0])
            self._refuse(row, f"{self.trimmed[row]} is not a finite 32-bit number. Correct it.")
        self._note_placeholder(array)
        return array

    def _note(self, said: str) -> None:
        """Add a note on this column for the user."""
        self._table.readings.append(f"{self._name}: {said}")

    def _note_what_is_lost(self, array: NDArray[Any]) -> None:
        """Add a note if 007 is read as a number, or if float32 rounds two numbers to one."""
        first = self._cells[:_SAMPLE]
        if arrow.is_text(first) and arrow.has_codes(first):
            code = next(filter(_CODE.fullmatch, compute.utf8_trim_whitespace(first).to_pylist()))
            self._note(f"{code} is read as {int(code)}")
        if len(array) and np.abs(array).max() >= _EXACT:
            with suppress(pa.ArrowInvalid):
                exact = np.unique(self._cells.cast(pa.int64()).to_numpy())
                same = np.flatnonzero(np.diff(arrow.single(exact)) == 0)
                if len(same):
                    one, other = exact[same[0]], exact[same[0] + 1]
                    self._note(
                        f"{one} and {other} are the same 32-bit number. If the difference matters, "
                        "subtract a constant from the column"
                    )

    def _note_placeholder(self, array: NDArray[Any]) -> None:
        """Add a note if the column has a number that often stands for a missing value. For example,
        -999 may be the only negative value, or 999 may be far above all other values.
        """
        lowest, highest = array.min(initial=0), array.max(initial=0)
        found = None
        if lowest <= _PLACEHOLDER and not lowest % 1 and array[array < 0].max() == lowest:
            found = lowest
        elif highest >= _NINES and not f"{highest:.0f}".strip("9") and not highest % 1:
            found = highest if array[array < highest].max(initial=0) < highest / 5 else None
        if found is not None:
            self._note_missing(str(int(found)), int((array == found).sum()), "number")

    def _note_unknown(self, kind: str) -> None:
        """Add a note if a class or a client has a name such as "unknown"."""
        words, rows = arrow.coded(self.trimmed)
        for code, word in enumerate(words):
            if str(word).casefold() in cells.UNKNOWN:
                self._note_missing(str(word), int((rows == code).sum()), kind)

    def _note_missing(self, cell: str, rows: int, kind: str) -> None:
        self._note(
            f"{cell} in {several(rows, 'row')} is read as a {kind}. If this {kind} means a missing "
            "value, correct or remove these rows"
        )

    def _missing(self, cell: str) -> str:
        what = f"{cell!r} is a missing value" if cell else self._sheet.empty
        return f"{what}. Fill the cell or remove the row"

    def _refuse_cell(self, cell: str, why: str) -> NoReturn:
        """Raises: UserError for the first row that has this cell."""
        rows = np.flatnonzero(compute.equal(self.trimmed, cell).to_numpy())
        self._refuse(int(rows[0]) if len(rows) else 0, why)

    def _refuse(self, row: int, why: str) -> NoReturn:
        where = self._sheet.place(int(self._table.rows[row]))
        why = why.replace(ascii(cells.OWN)[1:-1], "")
        raise UserError(f"{self._table.source}, {where}, column {self._name!r}: {why}")


def _are_truths(words: Sequence[str]) -> bool:
    return {word.lower() for word in words} <= {"true", "false"}


def check_spelling(column: str, names: Mapping[Path, NDArray[np.str_]]) -> None:
    """Check that no class or client is spelled differently in two files. Raises: UserError.

    names: the cells of this column in each file.
    """
    spelled: dict[str, str] = {}
    where: dict[str, Path] = {}
    two = None
    for file, words in names.items():
        for word in np.unique(words).tolist():
            other = spelled.setdefault(cells.alike(word), word)
            where.setdefault(word, file)
            if other != word and where[other] != file and _is_word(word) and _is_word(other):
                two = two or (other, word)
    if two := two or cells.two_spellings(where):
        raise UserError(
            f"column {column!r}: {two[1]!r} in {where[two[1]]} is spelled {two[0]!r} in "
            f"{where[two[0]]}. Use one spelling."
        )


def _is_word(text: str) -> bool:
    """Returns whether letter case has no meaning in this word, as in North, NORTH and north.

    In codes such as a1 and A1, letter case may have a meaning. The number 7.0 counts as a word.
    """
    if re.fullmatch(r"\d+(?:\.0+)?", text) or cells.is_date(text):
        return True
    runs = re.findall(r"[^\W\d_]+", text)
    return len("".join(runs)) > 2 and all(r.islower() or r.isupper() or r.istitle() for r in runs)
