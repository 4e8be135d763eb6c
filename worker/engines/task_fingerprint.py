"""What the engines share to measure a task on one batch. With this measurement, a run that
continues notices a changed constant or closure, which the text of the code does not show.
"""

from __future__ import annotations

import math
from collections.abc import Callable

import numpy as np
from numpy.typing import NDArray

from fluffle.schemas.metadata.provenance import TaskFingerprint

BATCH = 3
#: By which share the loss may differ on another processor: with float32, and with 16 bits.
_TOLERANCE = 1e-4
_COARSE_TOLERANCE = 5e-2


def trial_values(shape: tuple[int, ...]) -> NDArray[np.floating]:
    """A script may give its model other random weights at each start, so the trial has its own."""
    drawn = np.resize(np.random.default_rng(0).uniform(-1, 1, 1009).astype(np.float32), shape)
    # A vector may be a variance, which must be positive.
    return drawn / math.sqrt(math.prod(shape[1:]) or 1) if len(shape) > 1 else 1 + drawn / 2


def measure_trial(
    loss_of_batch: Callable[[], float], made_with: str, weights: int, is_coarse: bool
) -> TaskFingerprint | None:
    """Returns None if the task does not do the same twice. is_coarse: it computes with 16 bits."""
    loss = loss_of_batch()
    if not math.isfinite(loss) or loss != loss_of_batch():
        return None
    tolerance = _COARSE_TOLERANCE if is_coarse else _TOLERANCE
    return TaskFingerprint(made_with=made_with, weights=weights, loss=loss, tolerance=tolerance)
