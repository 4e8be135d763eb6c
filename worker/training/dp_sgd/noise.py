"""Draws the noise of DP-SGD. The host draws it, because a GPU's generator has a short seed."""

from collections.abc import Generator, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import numpy as np

from fluffle.base.cores import cores
from fluffle.schemas.tensors import Array

#: So many values have a generator of their own, so the number of threads changes no value.
_PIECE = 2**20


def noise_of_steps(
    rng: np.random.Generator, deviation: float, size: int, steps: int, ahead: bool
) -> Generator[Array]:
    """Yields a float32 vector for each step.

    ahead: whether all cores draw the next vector during a step, so that a GPU need not wait.
    """
    starts = range(0, size, _PIECE)
    generators = [rng, *rng.spawn(len(starts) - 1)]

    def fill(vector: Array, generator: np.random.Generator, start: int) -> None:
        piece = vector[start : start + _PIECE]
        np.multiply(generator.standard_normal(len(piece)), deviation, out=piece)

    def begin() -> tuple[Array, Iterator[None]]:
        vector = np.empty(size, np.float32)
        each = pool.map if ahead else map
        return vector, each(partial(fill, vector), generators, starts)

    with ThreadPoolExecutor(cores(), "noise") as pool:
        following = begin()
        for step in range(steps):
            vector, pieces = following
            list(pieces)  # waits until all are drawn
            if step + 1 < steps:
                following = begin()
            yield vector
