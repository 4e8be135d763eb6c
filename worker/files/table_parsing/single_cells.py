"""Reads each cell of a table by itself, and leaves out the rows that have an unreadable one.

Afterwards, the columns have only plain numbers and known words. So the code that looks at a whole
column finds nothing to decide, and nothing to refuse.
"""

import re
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from fluffle.schemas import UserError
from fluffle.schemas.metadata.table_encoding import ColumnEncoding
from fluffle.worker.data.feature_encoding import Rule
from fluffle.worker.data.groups import names_a_group
from fluffle.worker.data.precision import to_float32
from fluffle.worker.data.spellings import category_indices, spelling_key
from fluffle.worker.files.reading_summary import format_names
from fluffle.worker.files.table_formats import cell_parsing
from fluffle.worker.files.table_formats.sheet import NO_UTF8, TOTAL, UNDECODED
from fluffle.worker.files.table_parsing import arrow_columns
from fluffle.worker.files.table_parsing.column_values import SHORTENED, WITH_COMMA, ColumnReader
from fluffle.worker.files.table_parsing.example_rows import is_summary_label
from fluffle.worker.files.table_parsing.file_table import FileTable
from fluffle.worker.files.unreadable import Unreadable

#: An array of names has room for the longest one in each row.
_LONGEST_NAME = 255
#: Among gaps, pandas writes 7 as 7.0 or 7,0. But 7,000 may be thousands.
_WHOLE = re.compile(r"^(-?[0-9]+)(?:\.0+|,00?)$")


class SingleCells:
    """Replaces the columns of a table. ``finish`` ends the work."""

    def __init__(self, table: FileTable) -> None:
        self._table = table
        self._sheet = table.sheet
        self._unreadable = Unreadable("row")
        self._doubts: list[str] = []
        #: The decimal marks that some cell certainly has, and a warning for each assumed one.
        self._certain: set[str] = set()
        self._assumed: dict[str, str] = {}
        #: The rows that have a group, although the other rows suggest that they are totals.
        self._like_totals: list[int] = []

    def drop_totals(
        self, group: str | None, listed: Iterable[str], classes: Sequence[str] = ()
    ) -> None:
        """Leave out the rows whose group is a label such as Total; without groups, those whose
        first cell is one. Their numbers come from all patients, so only the label may decide.

        listed: the categories, which are no such labels, and neither are the classes. Without
        groups, a row with one of the classes is a patient's.
        """
        table = self._table
        if table.wanted.keep_totals or self._sheet.has_only_examples:
            return
        known = {*map(spelling_key, [*listed, *classes])}
        of_group = table.place_of(group) if group else None
        remedy = "give it another identifier" if group else "put another column first"
        remedy += ", or pass keep_totals=True" if table.wanted.targets else ""
        why = f"the row seems to have totals. If it is a patient's, {remedy}"
        is_first = np.ones(len(self._sheet.columns[0]), bool)
        for place, column in enumerate(self._sheet.columns):
            if arrow_columns.is_text(column) and (is_first.any() or place == of_group):
                words, rows = arrow_columns.factorise(column.fill_null(""))
                labels = [is_summary_label(one) and spelling_key(one) not in known for one in words]
                is_total = np.array(labels, bool)[rows] & (is_first | (place == of_group))
                if of_group is None and is_total.any():
                    is_sum = np.array([bool(TOTAL.fullmatch(one.strip())) for one in words])[rows]
                    is_total &= ~self._has_class(classes, is_sum)
                if of_group in (None, place):
                    self._drop(place, is_total, lambda _: why)
                else:
                    is_odd = ~table.is_expected
                    is_odd[-1] |= (rows == rows[-1]).sum() == 1
                    self._like_totals += np.flatnonzero(is_total & is_odd).tolist()
            is_first &= arrow_columns.exact_text_mask(column, "")

    def _has_class(self, classes: Sequence[str], is_sum: NDArray[np.bool_]) -> NDArray[np.bool_]:
        """Returns whether each row's target shows that it is a patient's. A sum or a mean of many
        classes' numbers is no class, but their maximum or median is one.
        """
        if not (classes and self._table.wanted.targets):
            return np.zeros_like(is_sum)
        column = self._sheet.columns[self._table.place_of(self._table.wanted.targets[0])]
        words, rows = arrow_columns.factorise(column.cast(pa.string()).fill_null(""))
        is_class = np.array([number is not None for number in category_indices(words, classes)])
        is_word = np.array([any(map(str.isalpha, word)) for word in words])
        found: NDArray[np.bool_] = is_class[rows] & (is_word[rows] | is_sum)
        return found

    def numbers(
        self, rule: Rule, unit: str = "", fits: Callable[[float], bool] = lambda _: True
    ) -> None:
        """unit: the only one that a cell may have, or "". fits: whether a number is plausible."""
        place = self._table.place_of(rule.column.name)
        gaps = self._gaps(place, rule)
        column = self._sheet.columns[place]
        units: set[str] = set()
        if arrow_columns.is_numeric(column):
            values = column.cast(pa.float64(), safe=False).to_numpy()
        else:
            read = partial(self._number, rule.column.name, unit, fits, units)
            values = self._read(place, read, gaps).astype(np.float64)
        is_wrong = ~np.isfinite(to_float32(values)) & ~gaps
        self._drop(place, is_wrong, lambda row: f"{values[row]} is not a finite 32-bit number")
        self._sheet.columns[place] = pa.chunked_array([pa.array(values, mask=gaps | is_wrong)])
        if len(units) > 1 and not unit:
            found = format_names(sorted(one or "none" for one in units))
            self._doubts.append(f"{rule.column.name}: the units {found} are read as one")

    def words(self, rule: Rule, only: Sequence[str] | None = None) -> None:
        """only: the words that a cell may have. Default: any."""

        def read(cell: str) -> str:
            word = cell_parsing.category(cell)
            if WITH_COMMA.fullmatch(word) and word not in (rule.column.categories or ()):
                word = word.replace(",", ".")
            if only is not None and category_indices([word], only) == [None]:
                raise UserError(f"{word!r} is none of {format_names(only)}")
            return word

        self._replace_texts(rule.column.name, read, rule)

    def classes(self, name: str, classes: Sequence[str]) -> None:
        """Unlike categories, classes have only one spelling."""

        def read(cell: str) -> str:
            word = cell_parsing.normalise_text(cell)
            for spelling in (word, _WHOLE.sub(r"\1", word)):
                if spelling in classes:
                    return spelling
            raise UserError(f"{word!r} is none of {format_names(classes)}")

        self._replace_texts(name, read)

    def names(self, name: str) -> None:
        """Read the names of patients or clients."""

        def read(cell: str) -> str:
            word = cell_parsing.normalise_text(cell.replace("\0", ""))
            # One gap makes pandas write all names as floats, which are exact up to 2**53.
            is_cut = SHORTENED.fullmatch(word) and not (_WHOLE.match(word) and float(word) < 2**53)
            if len(word) > _LONGEST_NAME or is_cut or not names_a_group(word):
                raise UserError(f"{word!r} identifies nobody")
            return _WHOLE.sub(r"\1", word)

        self._replace_texts(name, read)

    def drop_notes(self, name: str) -> None:
        """Leave out what looks like a footnote, if it lacks the value of this required column.

        No example depends on it, but such a row must not count as a patient who is left out.
        """
        table = self._table
        is_empty = arrow_columns.exact_text_mask(self._sheet.columns[table.place_of(name)], "")
        table.rows = table.rows[(table.is_expected | ~is_empty)[table.rows]]

    def finish(self) -> None:
        """Give the table its warnings. Raises: UserError if no row is left."""
        table = self._table
        self._unreadable.check_rest(len(table.rows))
        if not len(table.rows):
            raise UserError(f"{table.source} has no rows")
        for row in np.intersect1d(table.rows, self._like_totals)[:1]:
            self._doubts.append(
                f"{self._sheet.place(int(row))} begins with a label such as Total, but is read as "
                "a patient, because it has an identifier. If it sums up other rows, remove it, "
                "because [dp_sgd] does not cover it"
            )
        for mark, doubt in self._assumed.items():
            if self._certain - {mark} or (mark == "," and not self._certain):
                self._doubts.append(doubt)
        table.doubts[:0] = [*self._unreadable.warnings, *self._doubts]

    def _number(
        self, name: str, unit: str, fits: Callable[[float], bool], units: set[str], cell: str
    ) -> float:
        truth = cell_parsing.TRUTH_VALUES.get(cell.strip().lower())
        read = cell_parsing.parse_number(cell)
        if read is None and truth is not None:
            return truth
        if read is None:
            raise UserError(f"{cell!r} is not a number")
        if unit and read.unit and spelling_key(read.unit) != spelling_key(unit):
            raise UserError(f"{cell!r} has another unit than {unit}")
        units.add(read.unit)
        mark = self._table.wanted.decimal
        if len(read.marks) == 1:
            self._certain.add(read.marks)
        if mark is None and read.unclear:
            mark = self._sheet.mark or ("," if "," in cell else ".")
            other = "." if mark == "," else ","
            number, rival = (float(read.spelled(one) or "") for one in (mark, other))
            if fits(number) == fits(rival):
                self._assumed.setdefault(
                    mark,
                    f"{name}: {cell} is read as {number:g}. If it means {rival:g}, state "
                    f"decimal={other!r}",
                )
            elif fits(rival):
                mark = other
        if (spelled := read.spelled(mark)) is None:
            raise UserError(f"{cell!r} is not a number with decimal={mark!r}")
        return float(spelled)

    def _replace_texts(
        self, name: str, read: Callable[[str], str], rule: Rule | None = None
    ) -> None:
        place = self._table.place_of(name)
        gaps = self._gaps(place, rule or Rule(ColumnEncoding(name=name)), has_words=True)
        words = pa.array(self._read(place, read, gaps), pa.string(), mask=gaps)
        self._sheet.columns[place] = pa.chunked_array([words])

    def _gaps(self, place: int, rule: Rule, has_words: bool = False) -> NDArray[np.bool_]:
        """Returns the cells that count as empty. Their rows stay only if the rule takes them."""
        column = self._sheet.columns[place]
        if column.type.num_fields:
            name = self._sheet.names[place]
            raise UserError(f"{self._table.source}: {name!r} has cells of type {column.type}")
        whole = ColumnReader(self._table, place, np.arange(len(column)))
        gaps = whole.gaps(rule.column.missing, not has_words)
        if not rule.takes_gaps:
            self._drop(place, gaps, lambda _: "the cell has no value")
        return gaps

    def _read(
        self, place: int, read: Callable[[str], Any], gaps: NDArray[np.bool_]
    ) -> NDArray[np.object_]:
        """Returns the value of each cell. Leaves out the rows for which ``read`` raises."""
        column = self._sheet.columns[place]
        wanted = self._table.rows[~gaps[self._table.rows]]
        cells, rows = arrow_columns.factorise(column.take(wanted)) if len(wanted) else ([], wanted)
        found: list[Any] = []
        errors = {}
        for cell in cells:
            try:
                if UNDECODED in cell:
                    raise UserError(f"{cell!r} {NO_UTF8}")
                found.append(read(cell))
            except UserError as error:
                errors[len(found)] = str(error).replace(ascii(cell_parsing.OWN)[1:-1], "")
                found.append(None)
        codes = np.full(len(column), -1)
        codes[wanted] = rows
        self._drop(place, np.isin(codes, [*errors]), lambda row: errors[codes[row]])
        return np.asarray(np.array([*found, None], object)[codes])

    def _drop(self, place: int, is_wrong: NDArray[np.bool_], why: Callable[[int], str]) -> None:
        table = self._table
        doubtful = table.rows[(is_wrong & table.is_expected)[table.rows]]
        table.rows = table.rows[~is_wrong[table.rows]]
        if len(doubtful):
            row = int(doubtful[0])
            where = f"{table.source}, {self._sheet.place(row)}, column {self._sheet.names[place]!r}"
            self._unreadable.add(f"{where}: {why(row)}", len(doubtful))


def read_single_cells(table: FileTable) -> None:
    """Read the columns that the arguments of a reader such as ``read_csv`` name."""
    wanted = table.wanted
    classes = [*map(str, wanted.classes or ())]
    listed = [word for rule in table.rules.values() for word in rule.column.categories or ()]
    cells = SingleCells(table)
    cells.drop_totals(wanted.group, listed, classes)
    for rule in table.rules.values():
        if rule.column.categories is None:
            cells.numbers(rule, rule.column.unit)
        else:
            cells.words(rule)
    for name in wanted.targets:
        if classes:
            cells.classes(name, classes)
        elif wanted.target_kind != "classes":
            cells.numbers(Rule(ColumnEncoding(name=name)))
    for name in filter(None, (wanted.client, wanted.group, wanted.time)):
        cells.names(name)
    cells.finish()
