"""Rounds a tensor to *levels*: whole multiples of steps that follow the size of its values.

The tensor is cut into *pieces*, which are small matrices, so that no work needs a copy of the whole
tensor. Each row and each column of a piece has a step: a share of its root mean square, rounded
down to a power of two. A value takes the finer step of the two, because the outputs of a
pretrained layer differ much in size, and they are rows in PyTorch but columns in Keras.

So the grid depends only on the values, and nobody has to store it. It still stays the same from
version to version, until a row or a column has outgrown its step.
"""

import math
from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from fluffle.schemas.tensors import Array
from fluffle.schemas.transforms.base import Floats

Levels = NDArray[np.int16]
#: The powers of two that are the steps: first of a piece's rows, then of its columns.
Exponents = NDArray[np.int8]

#: The most values in a piece. No value exceeds the root mean square of its row or column by more
#: than the square root of this number, so the levels fit into 16 bits.
_PIECE = 2**17
#: A row or column with fewer values is not worth a step of its own.
_SHORTEST_LINE = 8
#: A vector may hold several layers, so it is cut into rows of this length.
_VECTOR_ROW = 256
#: Smaller tensors, such as biases and the scales of norms, save little and stay exact.
_LEAST_OF_MATRIX = 256
_LEAST_OF_VECTOR = 2**14
_FINEST = -126
_COARSEST = 127
_TOP_LEVEL = 2**15 - 1


@dataclass(frozen=True, slots=True)
class TensorChunk:
    """Consecutive values of a flattened tensor, as a matrix."""

    rows: int
    columns: int
    #: Its place among the tensor's values, and among the tensor's exponents.
    values: slice
    lines: slice

    def rounded(
        self, flat: Array, share: float, rng: np.random.Generator | None = None
    ) -> tuple[Exponents, Levels]:
        """Round this piece of a tensor to the nearest levels, or with ``rng`` up or down at random.

        share: the largest step, as a share of the root mean square. At least 1/32.
        """
        with np.errstate(over="ignore"):
            x = flat[self.values].astype(np.float32).reshape(self.rows, self.columns)
        squares = np.square(x, dtype=np.float64)
        means = np.concatenate([squares.mean(axis=1), squares.mean(axis=0)])
        if not np.isfinite(means).all():  # these levels are infinite, so the receiver refuses them
            return np.full(len(means), _COARSEST, np.int8), np.full(x.size, _TOP_LEVEL, np.int16)
        largest = np.clip(share * np.sqrt(means), 2.0**_FINEST, 2.0**_COARSEST)
        exponents = (np.frexp(largest)[1] - 1).astype(np.int8)
        if self.rows < _SHORTEST_LINE:
            exponents[self.rows :] = _COARSEST
        elif self.columns < _SHORTEST_LINE:
            exponents[: self.rows] = _COARSEST
        scaled = x.reshape(-1) / self._steps(exponents)
        scaled += 0.5 if rng is None else rng.random(x.size, np.float32)
        return exponents, np.floor(scaled).astype(np.int16)

    def restore(self, exponents: Exponents, levels: Levels, flat: Array) -> None:
        """Write the values of these levels into the flattened tensor."""
        with np.errstate(over="ignore"):
            values = levels * self._steps(exponents)
            if flat.dtype == np.float16:  # its largest values must not be rounded to infinity
                top = np.finfo(np.float16).max
                np.clip(values, -top, top, out=values, where=np.isfinite(values))
            flat[self.values] = values

    def moved(self, levels: Levels, old: Exponents, new: Exponents) -> Levels:
        """Returns the nearest levels on another grid. The result is the same on all processors."""
        if np.array_equal(old, new):
            return levels
        with np.errstate(over="ignore"):
            scaled = levels * self._steps(old) / self._steps(new)
        nearest: Levels = np.rint(np.clip(scaled, -_TOP_LEVEL, _TOP_LEVEL)).astype(np.int16)
        return nearest

    def _steps(self, exponents: Exponents) -> Floats:
        steps = np.ldexp(np.float32(1), np.maximum(exponents, _FINEST).astype(np.int32))
        finer: Floats = np.minimum(steps[: self.rows, None], steps[self.rows :])
        return finer.reshape(-1)


def is_worth_rounding(dtype: str, shape: tuple[int, ...]) -> bool:
    """Returns whether such a tensor is rounded to a grid."""
    is_vector = sum(length > 1 for length in shape) < 2
    least = _LEAST_OF_VECTOR if is_vector else _LEAST_OF_MATRIX
    return "float" in dtype and math.prod(shape) >= least


def pieces(shape: tuple[int, ...]) -> Iterator[TensorChunk]:
    """Yields the pieces of a tensor, in order."""
    size = math.prod(shape)
    width = _width(shape)
    start = line = 0
    while start < size:
        columns = min(width, size - start)
        rows = min(_PIECE, size - start) // columns
        values = slice(start, start + rows * columns)
        lines = slice(line, line + rows + columns)
        yield TensorChunk(rows, columns, values, lines)
        start, line = values.stop, lines.stop


def count_lines(shape: tuple[int, ...]) -> int:
    """Returns how many exponents a tensor has."""
    return sum(piece.rows + piece.columns for piece in pieces(shape))


def _width(shape: tuple[int, ...]) -> int:
    axes = [length for length in shape if length > 1]
    if len(axes) < 2:
        return _VECTOR_ROW
    # A convolution has its outputs at one end, and its short spatial axes at the other.
    width = math.prod(axes[1:]) if axes[0] > axes[-1] else axes[-1]
    return width if width <= _PIECE // _SHORTEST_LINE else _VECTOR_ROW
