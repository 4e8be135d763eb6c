"""What the engines share to measure a task on one batch. With this measurement, a run that
continues notices other layers or first weights, which the values in the code do not show.
"""

import math
from collections.abc import Callable, Iterable

import numpy as np
from numpy.typing import ArrayLike, NDArray

from fluffle.schemas.metadata.provenance import TaskFingerprint

BATCH = 3
#: The most values of a weight that count in a checksum.
_CHECKED = 2**16
#: By which share the loss may differ on another processor: with float32, and with 16 bits.
_TOLERANCE = 1e-4
_COARSE_TOLERANCE = 5e-2


def trial_values(shape: tuple[int, ...]) -> NDArray[np.floating]:
    """A script may give its model other random weights at each start, so the trial has its own."""
    drawn = np.resize(np.random.default_rng(0).uniform(-1, 1, 1009).astype(np.float32), shape)
    # A vector may be a variance, which must be positive.
    return drawn / math.sqrt(math.prod(shape[1:]) or 1) if len(shape) > 1 else 1 + drawn / 2


def checksum_of(weights: Iterable[ArrayLike]) -> float | None:
    """Returns a number that tells weights apart, but stays nearly the same on another processor."""
    total = 0.0
    for place, one in enumerate(weights):
        values = np.asarray(one).reshape(-1)
        if values.dtype.kind in "fiu" and values.size:
            values = values[:: values.size // _CHECKED + 1].astype(np.float64)
            factors = np.random.default_rng(place).uniform(0.5, 1.5, values.size)
            total += float(np.mean(factors * np.arcsinh(values)) * math.sqrt(values.size))
    return total if math.isfinite(total) else None


def measure_trial(
    loss_of_batch: Callable[[], float],
    made_with: str,
    weights: int,
    is_coarse: bool,
    first: float | None,
) -> TaskFingerprint | None:
    """Returns None if the task does not do the same twice. is_coarse: it computes with 16 bits.

    first: the checksum of the first weights.
    """
    loss = loss_of_batch()
    if not math.isfinite(loss) or loss != loss_of_batch():
        return None
    tolerance = _COARSE_TOLERANCE if is_coarse else _TOLERANCE
    return TaskFingerprint(
        made_with=made_with, weights=weights, loss=loss, tolerance=tolerance, first_weights=first
    )
