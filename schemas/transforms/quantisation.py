"""Sends fewer bits for each value. Each value is rounded up or down at random, so that the expected
result is the exact value.

Quantise is the stochastic k-level quantisation of Suresh, Yu, Kumar, McMahan: Distributed Mean
Estimation with Limited Communication, arXiv 1611.00429, section 2.2 (with one bit: 2.1)::

    B(r) = X_min + r s / (k - 1),   where s = X_max - X_min
    X in [B(r), B(r + 1)) -> B(r + 1) with probability (X - B(r)) / (B(r + 1) - B(r)), else B(r)

X_min and X_max are the smallest and the largest value of each tensor, and k = 2^bits. In the same
way, the step ``cast`` rounds each value to one of the two nearest 16-bit values.
"""

import math
from dataclasses import dataclass
from typing import Literal

import numpy as np
from numpy.typing import NDArray

from fluffle.schemas.tensors import Spec, Tensors
from fluffle.schemas.transforms.auto_bits import PackedUpdate
from fluffle.schemas.transforms.base import (
    Draws,
    Floats,
    OwnStep,
    Transform,
    is_trainable,
    map_trainable,
    range_tensor_name,
)

_LARGEST_HALF = float(np.finfo(np.float16).max)
_SMALLEST = np.finfo(np.float32).tiny
#: How many weights share a range. The ranges add a sixteenth to the bytes.
_BLOCK = 128


class Quantise(OwnStep):
    """Send a few bits for each value. The values are rounded up or down at random, so that the
    expected result is exact.
    """

    #: Names the step.
    kind: Literal["quantise"]
    #: The number of bits for each value. With "auto", the step follows the size of the values, and
    #: the result is compressed to about three bits for each value.
    bits: Literal[1, 2, 4, 8, "auto"] = 8

    def spec(self, before: Spec) -> Spec:
        """As ``Transform.spec``."""
        return self._transform().spec(before)

    def apply(self, tensors: Tensors, draws: Draws) -> Tensors:
        """As ``Transform.apply``."""
        return self._transform().apply(tensors, draws)

    def restore(self, tensors: Tensors, before: Spec) -> Tensors:
        """As ``Transform.restore``."""
        return self._transform().restore(tensors, before)

    def _transform(self) -> Transform:
        return PackedUpdate() if self.bits == "auto" else _FixedBits(self.bits)


@dataclass(frozen=True)
class _FixedBits:
    bits: int

    def spec(self, before: Spec) -> Spec:
        """Returns the spec of what is sent for each tensor: the packed bytes, and the smallest and
        the largest value as float32 (``range/NAME``).
        """
        after: Spec = {}
        for name, (dtype, shape) in before.items():
            if is_trainable(name):
                after[name] = ("uint8", (-(-math.prod(shape) * self.bits // 8),))
                after[range_tensor_name(name)] = ("float32", (2,))
            else:
                after[name] = (dtype, shape)
        return after

    def apply(self, tensors: Tensors, draws: Draws) -> Tensors:
        """Round each value to one of 2^bits levels, and pack the levels into bytes."""
        sent: Tensors = {}
        for name, array in tensors.items():
            if not is_trainable(name):
                sent[name] = array
                continue
            x: Floats = array.astype(np.float32).reshape(-1)
            low, high = (float(x.min()), float(x.max())) if x.size else (0.0, 0.0)
            step = (high - low) / self._top
            level = (x - low) / step if step > 0 else np.zeros_like(x)
            drawn = np.floor(level + draws.rounding.random(x.size, dtype=np.float32))
            sent[name] = self._pack_levels(np.clip(drawn, 0, self._top).astype(np.uint8))
            sent[range_tensor_name(name)] = np.array([low, high], np.float32)
        return sent

    def restore(self, tensors: Tensors, before: Spec) -> Tensors:
        """Converts the packed numbers r back: X_min + r (X_max - X_min) / (2^bits - 1)."""
        restored: Tensors = {}
        for name, (dtype, shape) in before.items():
            if not is_trainable(name):
                restored[name] = tensors[name]
                continue
            low, high = tensors[range_tensor_name(name)].astype(np.float64)
            levels = self._unpack_levels(tensors[name].astype(np.uint8), math.prod(shape))
            # These values may be infinite or NaN. Then the server refuses the update later.
            with np.errstate(over="ignore", invalid="ignore"):
                values = low + levels * ((high - low) / self._top)
                restored[name] = values.astype(dtype).reshape(shape)
        return restored

    @property
    def _top(self) -> int:
        return (1 << self.bits) - 1

    def _pack_levels(self, levels: NDArray[np.uint8]) -> NDArray[np.uint8]:
        many = 8 // self.bits
        rows = np.pad(levels, (0, -levels.size % many)).reshape(-1, many)
        packed = np.zeros(len(rows), np.uint8)
        for i in range(many):
            packed |= rows[:, i] << np.uint8(i * self.bits)
        return packed

    def _unpack_levels(self, packed: NDArray[np.uint8], count: int) -> NDArray[np.uint8]:
        many = 8 // self.bits
        rows = [(packed >> np.uint8(i * self.bits)) & np.uint8(self._top) for i in range(many)]
        return np.stack(rows, axis=1).reshape(-1)[:count]


class Cast(OwnStep):
    """Send 16 bits for each value. The values are rounded up or down at random, so that the
    expected result is exact.
    """

    #: Names the step.
    kind: Literal["cast"]
    #: The format of a value. bfloat16 has the range of float32, but fewer digits.
    dtype: Literal["float16", "bfloat16"]

    def spec(self, before: Spec) -> Spec:
        """Returns the spec with 16 bits for each value: float16 (limited to ±65504), or the upper
        half of a float32 (bfloat16).
        """
        wire = "float16" if self.dtype == "float16" else "uint16"
        return {
            n: (wire if is_trainable(n) else dtype, shape) for n, (dtype, shape) in before.items()
        }

    def apply(self, tensors: Tensors, draws: Draws) -> Tensors:
        """Round each value up or down to 16 bits, at random."""
        cast = _to_half if self.dtype == "float16" else _to_bfloat
        return map_trainable(tensors, lambda array: cast(array.astype(np.float32), draws.rounding))

    def restore(self, tensors: Tensors, before: Spec) -> Tensors:
        """Converts the 16-bit numbers to the model's dtypes."""
        restored: Tensors = {}
        for name, (dtype, _) in before.items():
            array = tensors[name]
            if is_trainable(name) and self.dtype == "bfloat16":
                array = (array.astype(np.uint32) << np.uint32(16)).view(np.float32)
            restored[name] = array.astype(dtype, copy=False)
        return restored


class QuantiseBlocks:
    """8 bits for each weight of a model: the nearest level in the range of its block. Pretrained
    weights have outliers, which would make the levels of a whole tensor too coarse.
    """

    def spec(self, before: Spec) -> Spec:
        """Returns the spec of the levels, and of each block's lowest value and step."""
        after: Spec = {}
        for name, (_, shape) in before.items():
            blocks = -(-math.prod(shape) // _BLOCK)
            after[name] = ("uint8", (blocks, _BLOCK))
            after[range_tensor_name(name)] = ("float32", (2, blocks, 1))
        return after

    def apply(self, tensors: Tensors, draws: Draws) -> Tensors:
        """Round each value to the nearest of 256 levels."""
        sent: Tensors = {}
        for name, array in tensors.items():
            padded = np.pad(array.reshape(-1), (0, -array.size % _BLOCK), mode="edge")
            x = padded.astype(np.float32, copy=False).reshape(-1, _BLOCK)
            low = x.min(axis=1, keepdims=True)
            step = np.maximum((x.max(axis=1, keepdims=True) - low) / 255, _SMALLEST)
            x -= low
            x /= step
            sent[name] = np.rint(x, out=x).astype(np.uint8)
            sent[range_tensor_name(name)] = np.stack([low, step])
        return sent

    def restore(self, tensors: Tensors, before: Spec) -> Tensors:
        """Converts the levels back."""
        restored: Tensors = {}
        for name, (dtype, shape) in before.items():
            low, step = tensors[range_tensor_name(name)]
            values = (tensors[name] * step + low).reshape(-1)[: math.prod(shape)]
            restored[name] = values.astype(dtype, copy=False).reshape(shape)
        return restored


def _to_half(x: Floats, rng: np.random.Generator) -> NDArray[np.float16]:
    nearest = np.clip(x, -_LARGEST_HALF, _LARGEST_HALF).astype(np.float16)
    missing = x - nearest.astype(np.float32)
    away = np.where(missing > 0, np.float16(np.inf), np.float16(-np.inf))
    neighbour = np.nextafter(nearest, away)
    gap = neighbour.astype(np.float32) - nearest.astype(np.float32)
    odds = np.divide(missing, gap, out=np.zeros_like(x), where=np.isfinite(gap))
    return np.where(rng.random(x.shape, dtype=np.float32) < odds, neighbour, nearest)


def _to_bfloat(x: Floats, rng: np.random.Generator) -> NDArray[np.uint16]:
    bits = x.view(np.uint32).astype(np.uint64)
    # Add a random number to the lower 16 bits. The sum then carries into the upper 16 bits with the
    # right probability.
    bits += rng.integers(0, 2**16, x.shape, dtype=np.uint64)
    return np.asarray(np.minimum(bits, 0xFFFFFFFF) >> np.uint64(16), np.uint16)
