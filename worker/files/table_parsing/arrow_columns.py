"""Functions on whole pyarrow columns, which the readers of tables use."""

import re
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray
from pyarrow import compute

from fluffle.worker.data.precision import narrowed
from fluffle.worker.type_aliases import ArrowColumn

#: Text such as 1.234 or 1,234: a number with three decimals, or a number above a thousand.
THOUSAND = r"^\s*[-+]?[1-9][0-9]{0,2}[.,][0-9]{3}\s*$"
#: A number as programs write it, and one whose mark cannot separate thousands.
_PLAIN = r"^-?(0|[1-9][0-9]{0,11})([.,][0-9]{1,30})?([eE][-+]?[0-9]{1,2})?$"
_DECIMAL = r"[.,]([0-9]{1,2}|[0-9]{4,})$"
_SHAPE = bytes.maketrans(b"23456789", b"11111111")


def is_text(column: ArrowColumn) -> bool:
    """Returns whether a column contains text."""
    return bool(pa.types.is_string(column.type) or pa.types.is_large_string(column.type))


def is_numeric(column: ArrowColumn) -> bool:
    """Returns whether a column's type is a number or a boolean."""
    kinds = (pa.types.is_integer, pa.types.is_floating, pa.types.is_boolean, pa.types.is_decimal)
    return any(is_kind(column.type) for is_kind in kinds)


def regex_mask(column: ArrowColumn, pattern: str) -> NDArray[np.bool_]:
    """Returns, for each cell of a text column, whether it matches this regular expression."""
    return np.asarray(compute.match_substring_regex(_filled(column), pattern))


def _filled(column: ArrowColumn) -> ArrowColumn:
    return column.fill_null("") if column.null_count else column


def shapes(column: ArrowColumn) -> ArrowColumn:
    """Returns the different texts, with 1 in place of each digit but 0. The shape of a number shows
    its decimal mark, and a million numbers have few shapes.
    """
    chunks = []
    for chunk in column.chunks:
        # The copy has only the bytes of its own cells, even if the chunk is a slice.
        nulls, ends, data = pa.concat_arrays([chunk]).buffers()
        shaped = pa.py_buffer(bytes(data or b"").translate(_SHAPE))
        chunks.append(pa.Array.from_buffers(column.type, len(chunk), [nulls, ends, shaped]))
    return pa.chunked_array(chunks, column.type).unique()


def may_have_thousands(column: ArrowColumn) -> bool:
    """Returns whether a text such as 1,234 may be above a thousand. It is not if all are plain
    numbers, and one such as 1,23 shows the decimal mark.
    """
    cells = shapes(column)
    if not regex_mask(cells, THOUSAND).any():
        return False
    return not (regex_mask(cells, _PLAIN).all() and regex_mask(cells, _DECIMAL).any())


def other_numbers_mask(column: ArrowColumn, numbers: Sequence[float]) -> NDArray[np.bool_]:
    """Returns which texts are plain numbers, and far from these with either decimal mark."""
    is_plain = regex_mask(column, _PLAIN).copy()
    if numbers:
        plain = compute.replace_substring(column.filter(pa.array(is_plain)), ",", ".")
        values = plain.cast(pa.float64()).to_numpy()
        # A mark that separates thousands makes a number 1,000 times as large.
        near = [np.isclose(values, one / factor, atol=0) for one in numbers for factor in (1, 1000)]
        is_plain[is_plain] = ~np.any(near, axis=0)
    return is_plain


def has_codes(column: ArrowColumn) -> bool:
    """Returns whether any cell is a whole number that begins with a zero."""
    return bool(compute.any(compute.match_substring_regex(column, r"^\s*0[0-9]+\s*$")).as_py())


def cells_of(column: ArrowColumn, rows: NDArray[np.int64]) -> ArrowColumn:
    """Returns the cells in these rows. If all rows are used, the column is not copied."""
    return column if len(rows) == len(column) else column.take(rows)


def exact_text_mask(column: ArrowColumn, text: str) -> NDArray[np.bool_]:
    """Returns, for each cell of a column, whether the cell has exactly this text. In a column of
    numbers, an empty cell has the text "".
    """
    if not is_text(column):
        return np.asarray(column.is_null(nan_is_null=not text)) & (text == "")
    trimmed = compute.utf8_trim_whitespace(_filled(column))
    return np.asarray(compute.equal(trimmed, pa.scalar(text, column.type)))


def equal_to(column: ArrowColumn, text: str) -> NDArray[np.bool_]:
    """Returns, for each cell, whether it has this text or the value that the text spells."""
    if text and (pa.types.is_boolean(column.type) or pa.types.is_temporal(column.type)):
        with suppress(pa.ArrowException):
            value = pa.array([text]).cast(column.type)[0]
            return np.asarray(compute.equal(column, value).fill_null(False))
    if text and is_numeric(column):
        with suppress(ValueError):
            numbers = column.cast(pa.float64(), safe=False).to_numpy()
            # A tolerance would also match the neighbours of a long code.
            values = [float(text), *narrowed(np.array([float(text)])).tolist()]
            return np.isnan(numbers) if np.isnan(values[0]) else np.isin(numbers, values)
    return exact_text_mask(column, text)


def number_mask(column: ArrowColumn, text: str) -> NDArray[np.bool_]:
    """Returns which texts have this number with other zeros or a comma, as -9,0 has -9. A cell
    with three decimals does not count, because 9.000 may be 9000.
    """
    number = re.fullmatch(r"(-?[0-9]+)(?:\.([0-9]*?)0*)?", text)
    if not (number and is_text(column)) or re.search(r"\.[0-9]{3}$", text):
        return np.zeros(len(column), bool)
    fraction = f"[.,]{number[2]}0*" if number[2] else "([.,]0+)?"
    found = regex_mask(column, rf"^\s*{number[1]}{fraction}\s*$")
    return found & ~regex_mask(column, THOUSAND) if found.any() else found


def texts(column: ArrowColumn) -> list[str]:
    """Returns the cells of any column as text. An empty cell is ""."""
    try:
        return ["" if cell is None else str(cell) for cell in column.to_pylist()]
    except ValueError, OverflowError, LookupError:
        # Python's times have no nanoseconds and no year above 9999, and need a known time zone.
        if column.type.num_fields:
            return [f"<{column.type}>"] * len(column)
        if pa.types.is_time(column.type):
            return texts(column.cast(pa.string()))
        return [str(cell) for cell in column.to_numpy(zero_copy_only=False)]


def factorise(column: ArrowColumn) -> tuple[list[str], NDArray[Any]]:
    """Returns the distinct cells as text, in the order of their first rows. Also returns, for each
    row, the place of its cell in this list.
    """
    encoded = column.dictionary_encode().unify_dictionaries().combine_chunks()
    return texts(encoded.dictionary), encoded.indices.to_numpy()
