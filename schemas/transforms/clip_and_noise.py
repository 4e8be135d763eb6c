"""Clipping and noise: applied at the client, never reversed."""

import math
from typing import Literal

import numpy as np

from fluffle.base.errors import UserError
from fluffle.schemas.table_base import Positive
from fluffle.schemas.tensors import Array, Tensors
from fluffle.schemas.transforms.base import Draws, OwnStep, is_trainable, map_trainable


class Clip(OwnStep):
    """Scale down every update whose L2 norm is too large."""

    #: Names the step.
    kind: Literal["clip"]
    #: The largest L2 norm over all trainable tensors.
    norm: Positive

    def apply(self, tensors: Tensors, draws: Draws) -> Tensors:
        """Scale the update down: values <- values * min(1, norm / |values|_2). Raises: UserError if
        the update's length is not finite.
        """
        length = math.sqrt(sum(_square(a) for name, a in tensors.items() if is_trainable(name)))
        if not math.isfinite(length):  # scaling would turn infinity into NaN
            raise UserError("the update has values that are not finite: the training diverged")
        if length <= self.norm:
            return tensors
        factor = self.norm / length
        return map_trainable(tensors, lambda a: (a.astype(np.float64) * factor).astype(a.dtype))


class Noise(OwnStep):
    """Add independent Gaussian noise to every trainable value."""

    #: Names the step.
    kind: Literal["noise"]
    #: The standard deviation of the noise.
    std: Positive

    def apply(self, tensors: Tensors, draws: Draws) -> Tensors:
        """Add noise: values <- values + N(0, std^2)."""

        def noisy(array: Array) -> Array:
            noise = draws.noise.normal(0.0, self.std, array.shape)
            return (array.astype(np.float64) + noise).astype(array.dtype)

        return map_trainable(tensors, noisy)


def _square(array: Array) -> float:
    return float(np.sum(np.square(array, dtype=np.float64)))
