"""Clips deltas for ``[privacy]``.

Flat clipping and clipping by tensor: McMahan, Ramage, Talwar, Zhang, arXiv 1710.06963, section 2.
Clipping by tensor shortens each of the m tensors to C / sqrt(m), so that the whole update is at
most C long.
"""

import math

import numpy as np

from fluffle.aggregator.strategies.arithmetic.summation import squared_norm
from fluffle.schemas import Tensors


def global_norm(deltas: Tensors) -> float:
    """Returns the L2 norm of all these tensors together."""
    return math.sqrt(sum(map(squared_norm, deltas.values())))


def clip_by_global_norm(deltas: Tensors, norm: float, length: float) -> Tensors:
    """Shorten the update as a whole to the length C: Delta min(1, C / |Delta|)."""
    if length <= norm:
        return deltas
    return {k: a.astype(np.float64) * (norm / length) for k, a in deltas.items()}


def clip_per_tensor(deltas: Tensors, norm: float) -> Tensors:
    """Shorten each of the m tensors separately to the length C / sqrt(m)."""
    share = norm / math.sqrt(len(deltas))
    found = Tensors()
    for key, array in deltas.items():
        found |= clip_by_global_norm({key: array}, share, math.sqrt(squared_norm(array)))
    return found
