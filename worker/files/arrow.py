"""Functions on whole pyarrow columns, which the readers of tables use."""

from __future__ import annotations

from typing import Any

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray
from pyarrow import compute

from fluffle.worker.aliases import ArrowColumn


def is_text(column: ArrowColumn) -> bool:
    """Returns whether a column contains text."""
    return bool(pa.types.is_string(column.type) or pa.types.is_large_string(column.type))


def matching(column: ArrowColumn, pattern: str) -> NDArray[np.bool_]:
    """Returns, for each cell of a text column, whether it matches this regular expression."""
    return np.asarray(compute.match_substring_regex(column.fill_null(""), pattern))


def has_codes(column: ArrowColumn) -> bool:
    """Returns whether any cell is a whole number that begins with a zero."""
    with_zero = column.filter(compute.match_substring(column, "0"))
    return bool(matching(with_zero, r"^\s*0[0-9]+\s*$").any())


def single(array: NDArray[Any]) -> NDArray[np.float32]:
    """Converts to float32. Numbers that are too large become infinite, and are refused later."""
    with np.errstate(over="ignore"):
        return array.astype(np.float32)


def cells_of(column: ArrowColumn, rows: NDArray[np.int64]) -> ArrowColumn:
    """Returns the cells in these rows. If all rows are used, the column is not copied."""
    return column if len(rows) == len(column) else column.take(rows)


def bare(column: ArrowColumn, text: str) -> NDArray[np.bool_]:
    """Returns, for each cell of a column, whether the cell has exactly this text. In a column of
    numbers, an empty cell has the text "".
    """
    if not is_text(column):
        return np.asarray(column.is_null(nan_is_null=not text)) & (text == "")
    column = column.fill_null("")
    if text:
        found = np.asarray(compute.match_substring(column, text))
        trimmed = compute.utf8_trim_whitespace(column.filter(pa.array(found)))
        found[found] = np.asarray(compute.equal(trimmed, text))
        return found
    return np.asarray(compute.or_(compute.equal(column, ""), compute.utf8_is_space(column)))


def coded(column: ArrowColumn) -> tuple[list[Any], NDArray[Any]]:
    """Returns the distinct cells in the order of their first rows. Also returns, for each row, the
    place of its cell in this list.
    """
    coded = column.dictionary_encode().unify_dictionaries().combine_chunks()
    return coded.dictionary.to_pylist(), coded.indices.to_numpy()
