"""Reads the features of tables by their rules, and encodes them."""

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fluffle.schemas import UserError
from fluffle.schemas.metadata.table_encoding import MAX_CATEGORIES, ColumnEncoding
from fluffle.worker.data.feature_encoding import Encoded, RawTable, Rule
from fluffle.worker.data.reading_context import check_may_learn, reads_by_patient
from fluffle.worker.data.readings import current_readings
from fluffle.worker.files.table_parsing.column_values import ColumnReader
from fluffle.worker.files.table_parsing.file_table import FileTable
from fluffle.worker.files.table_parsing.single_cells import read_single_cells

#: So many different cells are too many categories, even if some differ only in blanks.
_MAX_CELLS = 10 * MAX_CATEGORIES


class Features:
    """The features of one or several files. A word has the same number in all files."""

    def __init__(self, rules: Sequence[Rule]) -> None:
        self.rules = rules
        self.names = [rule.column.name for rule in rules]
        self._codes: list[dict[str, int]] = [{} for _ in rules]
        #: A site lists its categories, so further words cost no inputs.
        self._has_limit = not reads_by_patient()

    def read(self, table: FileTable) -> tuple[NDArray[Any], dict[str, str]]:
        """Returns values as in ``RawTable``, and each column's unit or ""."""
        table.use(self.rules)
        if reads_by_patient():
            read_single_cells(table)
        values = np.full((len(table.rows), len(self.rules)), np.nan, np.float32)
        units = {}
        for feature, rule in enumerate(self.rules):
            name = rule.column.name
            whole = ColumnReader.named(table, name)
            # Counted first, because looking at each word of a free text would take long.
            has_words = rule.column.categories is not None
            if has_words and self._has_limit and whole.variety() > _MAX_CELLS:
                raise self._too_many(feature, table.source)
            has_value, column = whole.present(rule)
            if not has_value.any():
                continue
            if rule.column.categories is None:
                numbers, units[name] = column.numbers()
                values = values.astype(np.result_type(values, numbers), copy=False)
                values[has_value, feature] = numbers
            else:
                words, rows = column.words()
                values[has_value, feature] = self._coded(feature, words, table.source)[rows]
        return values, units

    def _coded(self, feature: int, words: Sequence[str], source: str) -> NDArray[np.intp]:
        codes = self._codes[feature]
        numbers = [codes.setdefault(word, len(codes)) for word in words]
        if self._has_limit and len(codes) > MAX_CATEGORIES:
            raise self._too_many(feature, source)
        return np.array(numbers, np.intp)

    def _too_many(self, feature: int, source: str) -> UserError:
        return UserError(
            f"{source}: the column {self.names[feature]!r} has more than {MAX_CATEGORIES:,} "
            "categories. Join the rare ones, or list the other columns in features=[…]."
        )

    def encoded(
        self, values: NDArray[Any], units: Mapping[str, str], source: object
    ) -> Encoded | None:
        """Returns all files' values with their encoding; None if they are the inputs already."""
        if all(rule == Rule(ColumnEncoding(name=rule.column.name)) for rule in self.rules):
            return None
        learnt = current_readings().learnt_values
        rules = tuple(_with_unit(rule.completed(learnt), units, source) for rule in self.rules)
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
