"""Words what a user can do about a cell that cannot be read, with arguments to paste."""

from collections.abc import Collection, Mapping

from fluffle.worker.data.feature_encoding import Rule
from fluffle.worker.data.missing_cells import is_missing
from fluffle.worker.files.table_formats import cell_parsing
from fluffle.worker.files.table_formats.sheet import ColumnRequest, column_key
from fluffle.worker.files.table_parsing.file_table import FileTable


class Remedies:
    """The remedies for one column. They depend on its use, and on the reader's arguments."""

    def __init__(self, table: FileTable, place: int) -> None:
        self._table = table
        self._sheet = table.sheet
        self._place = place
        self._name = table.sheet.names[place]

    def missing(self, cell: str) -> str:
        """Returns the message about a cell without a value."""
        if cell:
            return f"{cell!r} is a missing value. {self.correct(cell)}"
        if self._place in self._sheet.uncomputed:
            return (
                "the formula has no stored result. Open the workbook in a spreadsheet, recalculate "
                f"it and save it. {self.other_column()}"
            )
        return f"{self._sheet.empty}. {self.correct(cell)}"

    def correct(self, cell: str) -> str:
        """Returns the ways to correct, leave out or fill such a cell."""
        table = self._table
        said = f"Correct the cell, or leave out such rows with {self._drop_rows_hint(cell)}."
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

    def other_column(self) -> str:
        """Returns the remedy that does without this column."""
        wanted = self._table.wanted
        if column_key(self._name) in map(column_key, wanted.targets):
            return "To learn another column, change target=."
        if wanted.client and column_key(self._name) == column_key(wanted.client):
            return "To use another column, change client=."
        if wanted.is_like:
            return "The training data have numbers in this column."
        return "To leave the column out, list the others in features=[…]."

    def no_number(self, error: cell_parsing.NoNumber) -> str:
        """Returns the message about a cell that had to be a number."""
        if is_missing(error.cell):
            return self.missing(error.cell)
        table = self._table
        remedies = ["Correct it.", self.other_column()]
        rule = table.rules.get(self._place)
        if rule is not None and not table.wanted.is_like and not cell_parsing.is_date(error.cell):
            remedies.append(self._as_categories())
            if rule.column.name not in table.with_words() and not cell_parsing.parse_number(
                error.cell
            ):
                fill = "" if rule.takes_gaps else ", fill='mean'"
                remedies.append(f"If it means a missing value, add missing={[error.cell]!r}{fill}.")
        return f"{error}. {' '.join(remedies)}"

    def _drop_rows_hint(self, cell: str) -> str:
        return drop_rows_hint(self._table.wanted, self._table.rules.values(), self._name, cell)

    def _as_categories(self) -> str:
        """Returns the remedy for all features with words at once."""
        table = self._table
        names = dict.fromkeys([*table.with_words(), table.rules[self._place].column.name])
        return f"If the cells are categories, write categories={[*names]!r}."


def drop_rows_hint(wanted: ColumnRequest, rules: Collection[Rule], column: str, *cells: str) -> str:
    """Returns the argument that also leaves out the rows with these cells in this column. If a
    feature may have empty cells, the argument names the column, so that the other rows stay.
    """
    given = wanted.drop_rows_with
    if not isinstance(given, Mapping):
        if not any(rule.takes_gaps for rule in rules):
            return f"drop_rows_with={[*given, *cells]!r}"
        read = [*wanted.named, *(rule.column.name for rule in rules)]
        given = dict.fromkeys(read, given) if given else {}
    by_column = {name: [*own] for name, own in given.items()}
    by_column.setdefault(column, []).extend(cells)
    return f"drop_rows_with={by_column!r}"
