"""Finds in a sheet the named columns, the rows that are examples, and the decimal mark."""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property

import numpy as np
from numpy.typing import NDArray
from pyarrow import compute

from fluffle.base.errors import closest_name
from fluffle.schemas import UserError
from fluffle.worker.data.feature_encoding import Rule
from fluffle.worker.data.missing_cells import is_missing
from fluffle.worker.data.reading_context import reads_by_patient
from fluffle.worker.files.reading_summary import format_names
from fluffle.worker.files.table_formats import cell_parsing
from fluffle.worker.files.table_formats.sheet import ColumnRequest, NoRows, Sheet, column_key
from fluffle.worker.files.table_parsing import arrow_columns
from fluffle.worker.files.table_parsing.example_rows import example_rows, rows_of_empty_cells

#: The number of first rows from which a warning or a remedy judges a column.
SAMPLE_ROWS = 1000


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
            self._alike.setdefault(column_key(name), []).append(place)
        #: The places of the columns that the user has named.
        self.named = {self.place_of(name) for name in wanted.named}
        #: The rows of the sheet that are examples.
        self.rows, others = example_rows(sheet, wanted.keep_totals)
        #: For each row of the sheet: whether it seems to be an example among the others.
        self.is_expected = np.zeros(len(sheet.columns[0]), bool)
        self.is_expected[self.rows] = True
        if reads_by_patient():  # ``SingleCells`` decides about each row
            self.rows = np.arange(len(self.is_expected))
        #: The number of rows that are not examples, by kind.
        self.left_out = sheet.left_out + Counter(others)
        #: By column: the number of cells for which ``drop_rows_with`` has left out a row.
        self.missing: Counter[str] = Counter()
        #: Warnings about cells that can have two meanings.
        self.doubts: list[str] = [*sheet.doubts]
        if not len(self.rows):
            raise NoRows(f"{source} has no rows")
        targets = [*map(self.place_of, wanted.targets)]
        places = Counter([*targets, *map(self.place_of, wanted.features or ())])
        if twice := [sheet.names[place] for place, count in places.items() if count > 1]:
            self.doubts.append(f"target= and features= together name {format_names(twice)} twice")
        is_classes = wanted.classes is not None or wanted.target_kind == "classes"
        #: The places of the columns that are read as numbers.
        self._numeric = set() if is_classes else {*targets}
        #: The rule of each feature, by its place.
        self.rules: dict[int, Rule] = {}

    def use(self, features: Sequence[Rule]) -> None:
        """Set the features, and leave out the rows that ``drop_rows_with`` names. Unless it names
        columns, the cells of the features, the targets and the client count.
        """
        self.rules = {self.place_of(rule.column.name): rule for rule in features}
        self._numeric.update(
            at for at, rule in self.rules.items() if rule.column.categories is None
        )
        for place in self.rules:
            self.sheet.check_decoded(self.sheet.names[place], f"{self.source}, header")
        for value, places in self._dropped():
            cell = str(value)
            has_cell = np.zeros(len(self.rows), bool)
            for place in places:
                column = arrow_columns.cells_of(self.sheet.columns[place], self.rows)
                found = arrow_columns.equal_to(column, cell) | arrow_columns.exact_text_mask(
                    column, cell + cell_parsing.OWN
                )
                # The names 250 and 250.0 may be two codes, unless the user has given a number.
                if place in self._numeric or not isinstance(value, str):
                    found |= arrow_columns.number_mask(column, cell)
                self.missing[self.sheet.names[place]] += int(found.sum())
                has_cell |= found
                if found.any():
                    self._warn_about_dropping(place, cell)
            self.rows = self.rows[~has_cell]
            self.left_out[f"row with {cell or 'an empty cell'}"] += int(has_cell.sum())
        if not len(self.rows):
            raise NoRows(f"{self.source} has no rows except those that drop_rows_with= leaves out")

    def with_empty_rows(self) -> NDArray[np.int64]:
        """Returns the examples, and the rows of empty cells between them."""
        if not self.left_out.pop("empty row", 0):
            return self.rows
        return np.union1d(self.rows, rows_of_empty_cells(self.sheet, int(self.rows[-1])))

    def _dropped(self) -> list[tuple[object, set[int]]]:
        """Returns each cell of ``drop_rows_with``, and the places of the columns that count."""
        given = self.wanted.drop_rows_with
        if isinstance(given, Mapping):
            return [(cell, {self.place_of(name)}) for name in given for cell in given[name]]
        return [(cell, self._numeric | self.named | self.rules.keys()) for cell in given]

    def thousands_warnings(self, mark: str) -> list[str]:
        """Returns a warning if this decimal mark makes 3125 of 3.125, and no cell confirms it."""
        places = sorted(self._numeric or self.named)
        other = "." if mark == "," else ","
        if mark in self._marks_in(places):
            return []
        for place in places:
            column = arrow_columns.cells_of(self.sheet.columns[place], self.rows)
            cells = arrow_columns.texts(column.unique()) if arrow_columns.is_text(column) else ()
            for cell in cells:
                if other in cell and (read := cell_parsing.parse_number(cell)) and read.unclear:
                    said = f"{self.sheet.names[place]}: {cell} is read as {read.spelled(mark)}"
                    return [f"{said}. If it means {read.spelled(other)}, write decimal={other!r}"]
        return []

    def _warn_about_dropping(self, place: int, cell: str) -> None:
        """Warn if rows are left out for a cell that ``fill`` is meant for."""
        rule = self.rules.get(place)
        if rule is None or isinstance(self.wanted.drop_rows_with, Mapping):
            return
        has_fill = rule.column.fill is not None or "fill" in rule.to_learn
        doubt = (
            "drop_rows_with= also leaves out rows that fill= would fill. To keep them, name the "
            f"columns, as in drop_rows_with={{{self.wanted.targets[0]!r}: [{cell!r}]}}"
        )
        if has_fill and is_missing(cell) and doubt not in self.doubts:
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
        if not arrow_columns.is_text(column):
            return False
        first = {cell.strip() for cell in arrow_columns.texts(column.take(self.rows[:SAMPLE_ROWS]))}
        words = [cell for cell in first if not is_missing(cell)]
        are_others = (
            cell_parsing.parse_number(word) or cell_parsing.is_date(word) for word in words
        )
        return not cell_parsing.are_booleans(words) and not any(are_others)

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
        return self._marks_in(self.named)

    def _marks_in(self, places: Iterable[int]) -> set[str]:
        """Returns the decimal marks that the cells of these columns certainly use."""
        marks: set[str] = set()
        for place in places:
            if arrow_columns.is_text(self.sheet.columns[place]):
                column = arrow_columns.cells_of(self.sheet.columns[place], self.rows)
                shapes = compute.utf8_trim_whitespace(arrow_columns.shapes(column))
                marks |= cell_parsing.decimal_marks(arrow_columns.texts(shapes))
        return marks

    def place_of(self, name: str) -> int:
        """Raises: UserError if the file has no such column, or several."""
        places = self._places.get(name) or self._alike.get(column_key(name), [])
        if len(places) == 1:
            return places[0]
        if places:
            raise UserError(
                f"{self.source} has several columns with the name {name!r}. Rename them, or list "
                "other columns in features=[…]."
            )
        for other in self.sheet.names:
            self.sheet.check_decoded(other, f"{self.source}, header")
        near = closest_name(name, self.sheet.names)
        meant = f". Did you mean {near!r}?" if near else "."
        there = " ".join(format_names(self.sheet.names, 20).split())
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
            cell_parsing.parse_number(name)
            or (name and arrow_columns.exact_text_mask(column[:SAMPLE_ROWS], name).any())
            for name, column in zip(self.sheet.names, self.sheet.columns, strict=True)
        )
