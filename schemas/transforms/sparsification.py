"""Sparsification: a client sends a share of the values, and keeps the rest for its next update.

The method is Algorithm 1 of Stich, Cordonnier, Jaggi: Sparsified SGD with Memory, arXiv 1809.07599.
With the update v and the memory m::

    g = comp_k(m + v),   m <- m + v - g

comp_k keeps the k values of largest magnitude (top_k), or k at random (random_k). Without memory,
random_k multiplies the chosen values by d / k, so that their mean is v. top_k without memory is
biased.
"""

import math
from typing import Annotated, Literal

import numpy as np
from pydantic import Field

from fluffle.schemas.tensors import Spec, Tensors
from fluffle.schemas.transforms.base import Draws, Floats, OwnStep

VALUES = "sparse/values"
INDICES = "sparse/indices"
SEED = "sparse/seed"
MEMORY = "memory/0"


class Sparsify(OwnStep):
    """Send only a share of the trainable values: the largest ones, or random ones."""

    #: top_k: the largest values. random_k: random ones.
    kind: Literal["top_k", "random_k"]
    #: The share of the values that is sent.
    share: Annotated[float, Field(gt=0, le=1)]
    #: Keep the other values, and add them to the client's next update.
    error_feedback: bool = True

    def spec(self, before: Spec) -> Spec:
        """Returns the spec of two tensors: k of the d values, and the positions of these values.
        The positions are k indices (top_k), or the seed of a random draw (random_k).
        """
        k = self._kept_count(_size(before))
        place = (INDICES, ("uint32", (k,))) if self.kind == "top_k" else (SEED, ("uint32", (1,)))
        return _others(before) | {VALUES: ("float32", (k,)), place[0]: place[1]}

    def apply(self, tensors: Tensors, draws: Draws) -> Tensors:
        """Choose and return the values to send. The client keeps nothing."""
        return self.apply_with_memory(tensors, draws, {})[0]

    def apply_with_memory(
        self, tensors: Tensors, draws: Draws, memory: Tensors
    ) -> tuple[Tensors, Tensors]:
        """Returns the values to send, and the rest, which the client keeps (``memory/0``,
        float32, shape (d,)).
        """
        parts = [array.reshape(-1) for name, array in tensors.items() if _is_trainable(name)]
        v: Floats = np.concatenate(parts, dtype=np.float32)
        if self.error_feedback and MEMORY in memory:
            v += memory[MEMORY].astype(np.float32)
        k = self._kept_count(v.size)
        others = {name: array for name, array in tensors.items() if not _is_trainable(name)}
        if self.kind == "top_k":
            at = np.sort(np.argpartition(np.abs(v), v.size - k)[v.size - k :])
            place = {INDICES: at.astype(np.uint32)}
        else:
            seed = draws.rounding.integers(2**32, dtype=np.uint32)
            at = _draw_positions(int(seed), v.size, k)
            place = {SEED: np.array([seed])}
        values = v[at]
        if not self.error_feedback:
            scale = v.size / k if self.kind == "random_k" else 1.0
            return others | {VALUES: (values * scale).astype(np.float32)} | place, {}
        v[at] = 0.0
        return others | {VALUES: values} | place, {MEMORY: v}

    def restore(self, tensors: Tensors, before: Spec) -> Tensors:
        """Returns tensors with zeros instead of unsent values. Raises: ValueError."""
        d = _size(before)
        if self.kind == "top_k":
            at = tensors[INDICES].astype(np.int64)
            if at.size and (at[-1] >= d or (np.diff(at) <= 0).any()):
                raise ValueError("the indices are not ascending, or are beyond the model")
        else:
            at = _draw_positions(int(tensors[SEED][0]), d, self._kept_count(d))
        v = np.zeros(d, np.float32)
        v[at] = tensors[VALUES]
        restored = {}
        start = 0
        for name, (dtype, shape) in before.items():
            if not _is_trainable(name):
                restored[name] = tensors[name]
                continue
            end = start + math.prod(shape)
            restored[name] = v[start:end].reshape(shape).astype(dtype, copy=False)
            start = end
        return restored

    def _kept_count(self, d: int) -> int:
        return max(1, min(d, round(self.share * d)))


def _draw_positions(seed: int, d: int, k: int) -> np.ndarray[tuple[int], np.dtype[np.int64]]:
    """Draw k of d positions with a generator that NumPy never changes, so that both sides agree."""
    return np.sort(np.random.RandomState(seed).permutation(d)[:k])


def _is_trainable(name: str) -> bool:
    return name.startswith("trainable/")


def _size(spec: Spec) -> int:
    return sum(math.prod(shape) for name, (_, shape) in spec.items() if _is_trainable(name))


def _others(spec: Spec) -> Spec:
    return {name: entry for name, entry in spec.items() if not _is_trainable(name)}
