"""Gives arrays the shapes and dtypes that a task has declared, so that no file decides them."""

from contextlib import suppress
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from fluffle.schemas import UserError
from fluffle.worker.files.unreadable import Unreadable


class ArrayTypes(NamedTuple):
    """A made-up input and target."""

    x: NDArray[Any]
    y: NDArray[Any]

    @classmethod
    def of(cls, example: object) -> ArrayTypes:
        """Raises: UserError unless this is a pair of numbers, texts or arrays of them."""
        if isinstance(example, tuple | list) and len(example) == 2:
            with suppress(ValueError):
                types = cls(*map(np.asarray, example))
                if all(one.dtype.kind in "biufU" for one in types):
                    return types
        raise UserError(
            'example= must be one input and one target, such as (np.zeros((28, 28), "uint8"), 0)'
        )

    def convert(
        self, x: NDArray[Any], y: NDArray[Any], source: str, unfit: Unreadable
    ) -> tuple[NDArray[Any], NDArray[Any], NDArray[np.bool_]]:
        """Returns the inputs and targets that fit, and which examples these are.

        Raises: UserError if none fits.
        """
        kept = np.ones(len(y), bool)
        if not len(y):
            return x, y, kept
        parts = []
        for what, array, like in zip(("input", "target"), (x, y), self, strict=True):
            if array.shape[1:] != like.shape:
                raise UserError(
                    f"{source}: each {what} has shape {array.shape[1:]}, but that in example= "
                    f"has shape {like.shape}"
                )
            converted, fits = _converted(array, like.dtype)
            parts.append(converted)
            lost = np.flatnonzero(kept & ~fits)
            kept &= fits
            if len(lost):
                why = f"{source}: {what} {lost[0]} does not fit {like.dtype}, the dtype in example="
                if not kept.any():
                    raise UserError(why)
                unfit.add(why, len(lost))
        x, y = parts if kept.all() else (part[kept] for part in parts)
        return x, y, kept


def _converted(array: NDArray[Any], dtype: np.dtype[Any]) -> tuple[NDArray[Any], NDArray[np.bool_]]:
    """Also returns which examples have kept their values. A float may lose its last digits."""
    fits = np.ones(len(array), bool)
    if array.dtype == dtype:
        return array, fits
    if array.dtype.kind not in "biufSU":
        return array, ~fits
    if array.dtype.kind == "S":
        array = np.char.decode(array, "utf-8", "replace")
    if dtype.kind == "U":
        return array.astype(str), fits
    if array.dtype.kind == "U":  # for one cell such as "<5", NumPy saves all numbers as texts
        texts, array = array, np.zeros(array.shape)
        for row, cells in enumerate(texts):
            try:
                array[row] = cells
            except ValueError:
                fits[row] = False
    with np.errstate(invalid="ignore", over="ignore"):
        converted = array.astype(dtype)
    same = np.isinf(converted) == np.isinf(array) if dtype.kind == "f" else converted == array
    return converted, fits & same.all(axis=tuple(range(1, array.ndim)))
