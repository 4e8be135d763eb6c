"""Data frames of pandas, Polars or Arrow as examples. Their columns are matched by name."""

import logging
from collections.abc import Sequence
from decimal import Decimal
from numbers import Integral, Real
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fluffle.base.errors import printable
from fluffle.schemas import UserError
from fluffle.worker.data.described_arrays import described
from fluffle.worker.data.description import Description
from fluffle.worker.data.precision import narrowed, to_float32
from fluffle.worker.type_aliases import Leaf

log = logging.getLogger(__name__)

#: The types of the missing values that pandas and Polars put among numbers.
_MISSING = ("NoneType", "NAType")
_NUMBERS = (Real, Decimal, np.bool_)
#: The number of rows in which Fluffle looks for words.
_FIRST_ROWS = 100


def column_names(frame: Leaf) -> tuple[str, ...]:
    """Returns the names of a data frame's columns, or () if this is not a data frame."""
    return tuple(map(str, _labels(frame)))


def _labels(frame: Leaf) -> list[Any]:
    if hasattr(type(frame), "column_names"):  # Arrow's ``columns`` has the values
        return [*frame.column_names]
    return [*getattr(frame, "columns", ())]


def columns_at(table: Leaf, places: Sequence[int]) -> Leaf:
    """Returns these columns of a data frame or an array, in this order."""
    if list(places) == list(range(np.shape(table)[-1])):
        return table
    if hasattr(table, "iloc"):
        return table.iloc[:, list(places)]
    if labels := _labels(table):
        return table.select([labels[place] for place in places])
    return table[..., list(places)]


def columns_of_words(frame: Leaf) -> list[str]:
    """Returns the columns of a data frame that have text in one of their first rows."""
    if not (names := column_names(frame)):
        return []
    rows = frame.iloc if hasattr(frame, "iloc") else frame
    cells = np.asarray(rows[:_FIRST_ROWS])
    columns = zip(names, cells.T, strict=True) if cells.dtype.hasobject else ()
    return [name for name, column in columns if any(isinstance(cell, str) for cell in column)]


def matching_places(
    names: Sequence[str], wanted: Sequence[str], source: str, other: str
) -> list[int] | None:
    """Returns the place of each wanted column among the names. Returns None if the columns have
    different names.

    If the names say nothing about the order, the columns keep their places.
    source, other: the owners of ``names`` and of ``wanted``, for a warning.
    """
    unchanged = list(range(len(names)))
    if list(names) == list(wanted):
        return unchanged
    if {*names} != {*wanted}:
        names = [name.strip().casefold() for name in names]
        wanted = [name.strip().casefold() for name in wanted]
    if sorted(names) == sorted(wanted) and len({*names}) == len(names):
        place_of = {name: place for place, name in enumerate(names)}
        return [place_of[name] for name in wanted]
    if len(names) != len(wanted) or {*names} & {*wanted}:
        return None
    log.warning(
        "%s and %s have no column name in common, so their columns are matched by position",
        source,
        other,
    )
    return unchanged


def differences(names: Sequence[str], wanted: Sequence[str]) -> str:
    """Returns a text such as ``has the column pulse and lacks the column age``."""
    extra = [name for name in names if name not in wanted]
    lacking = [name for name in wanted if name not in names]
    phrases = [
        f"{verb} the column {printable(', '.join(columns), 200)}"
        for verb, columns in (("has", extra), ("lacks", lacking))
        if columns
    ]
    return " and ".join(phrases) or "has a column name twice"


def coerce_numeric(frame: Leaf) -> Leaf:
    """If NumPy has no common type for a data frame or a series of numbers, returns it with floats.
    Missing values become NaN. Anything that is not such a frame stays unchanged.
    """
    if hasattr(frame, "iloc"):
        return _numeric_pandas(frame)
    if not (labels := _labels(frame)):
        return frame
    columns = [_as_numbers(np.asarray(frame[label])) for label in labels]
    if any(column is None for column in columns):
        return frame
    numbers = np.stack([column for column in columns if column is not None], axis=1)
    return described(numbers, Description(columns=column_names(frame)))


def _numeric_pandas(frame: Any) -> Any:
    """Returns a frame of pandas again, so that messages about its values can name the column."""
    dtypes = [*frame.dtypes] if frame.ndim > 1 else [frame.dtype]
    if all(isinstance(dtype, np.dtype) and dtype.kind in "iuf" for dtype in dtypes):
        return frame
    numbers = _as_numbers(np.asarray(frame))
    if numbers is None:
        return frame
    return numbers if frame.ndim == 1 else type(frame)(numbers, columns=frame.columns)


def _as_numbers(cells: NDArray[Any]) -> NDArray[Any] | None:
    """Returns an array of numbers, or None if a cell is no number. Objects become floats,
    unless they are whole numbers that need more than float32.
    """
    if not cells.dtype.hasobject:
        return cells if cells.dtype.kind in "biuf" else None
    kinds = {*map(type, cells.flat)}
    missing = {kind for kind in kinds if kind.__name__ in _MISSING}
    if kinds == missing or not all(issubclass(kind, _NUMBERS) for kind in kinds - missing):
        return None
    if missing:
        are_missing = np.array([type(cell) in missing for cell in cells.flat])
        cells = np.where(are_missing.reshape(cells.shape), np.nan, cells)
    numbers = narrowed(cells.astype(np.float64))
    are_whole = all(issubclass(kind, Integral | np.bool_) for kind in kinds)
    if numbers.dtype != np.float32 and are_whole:  # a model would round floats to its own dtype
        return cells.astype(np.int64)
    return numbers


def as_array(values: Any, source: str) -> NDArray[Any]:
    """Returns a data frame, a series or a list as an array of numbers or of text.

    source: the name of the values in an error message.
    """
    try:
        array = np.asarray(coerce_numeric(values))
    except ValueError:
        raise UserError(f"{source} has examples of different lengths. Pad them.") from None
    if array.dtype.hasobject and all(isinstance(cell, str) for cell in array.flat):
        array = array.astype(np.str_)
    if array.dtype.hasobject or not array.ndim:
        raise _not_numbers(values, source)
    return array


def as_numbers(frame: Leaf, source: str) -> NDArray[Any]:
    """Returns a data frame as an array, of float32 if its numbers fit. Raises: UserError if a
    column has no numbers.
    """
    try:
        cells = np.asarray(coerce_numeric(frame))
        if cells.dtype.kind in "iu" and not np.array_equal(cells, to_float32(cells)):
            return cells
        return narrowed(cells.astype(np.float64))
    except TypeError, ValueError:
        raise _not_numbers(frame, source) from None


def _not_numbers(values: Any, source: str) -> UserError:
    for place, name in enumerate(column_names(values)):
        if np.asarray(coerce_numeric(columns_at(values, [place]))).dtype.kind not in "biuf":
            return UserError(
                f"{source} has the column {name!r}, whose cells are not numbers. List the other "
                "columns in columns=[…], or read the frame with fl.read_frame(frame, target=…, "
                f"categories=[{name!r}])."
            )
    return UserError(f"{source} is not an array of numbers or text")
