"""Rounds as a paper would set them, in plain NumPy: with server momentum and over-selection.

They are tuned with hindsight. For each federation and each target, the best setting counts.
"""

import math
from collections.abc import Callable, Sequence
from itertools import product

import numpy as np
from federations import Compressor, Federation

#: Each momentum, and whether it is Nesterov's.
MOMENTA = [*product((0.9, 0.8, 0.5), (True, False)), (0.0, False)]
OVER_SELECTIONS = (1.0, 1.3)
#: A setting that has not reached a target after this many rounds has lost.
MAX_ROUNDS = 300

#: Returns the clients that begin a round at this time.
Cohort = Callable[[float, np.random.Generator], np.ndarray]


def targets_of(plain: np.ndarray) -> np.ndarray:
    """Returns the accuracies that plain rounds have after a third of a run, and in its last."""
    third = len(plain) // 3
    return np.array([plain[third], plain[-third:].mean()])


def times_of(curve: np.ndarray, seconds: float, targets: Sequence[float]) -> np.ndarray:
    """Returns when a curve with equally spaced times first reaches each target; inf for never."""
    places = [min(np.flatnonzero(curve >= target) + 1, default=math.inf) for target in targets]
    return np.array(places) * seconds / len(curve)


def best_times(
    federation: Federation, cohort: Cohort, seconds: float, targets: np.ndarray
) -> np.ndarray:
    """Returns when the best setting reaches each target, but at most the run's seconds."""
    best = np.full(len(targets), seconds)
    for (momentum, nesterov), over_selection in product(MOMENTA, OVER_SELECTIONS):
        for now, accuracy in _rounds(federation, cohort, momentum, nesterov, over_selection):
            best[(accuracy >= targets) & (now < best)] = now
            if now >= best.max():
                break
    return best


def _rounds(
    federation: Federation, cohort: Cohort, momentum: float, nesterov: bool, over_selection: float
):
    """Yields the time and the accuracy after each round. A round uses its fastest clients."""
    rows = federation.rows()
    rng = np.random.default_rng(federation.seed)
    weights = federation.first_weights()
    received = Compressor(federation).received
    now = velocity = 0.0
    for _ in range(MAX_ROUNDS):
        durations = federation.durations(rng)
        begun = sorted(cohort(now, rng), key=durations.__getitem__)
        used = begun[: math.ceil(len(begun) / over_selection)]
        trained = [
            received(client, weights, federation.trained(weights, rows[client], rng))
            for client in used
        ]
        step = np.average(trained, 0, federation.sizes[used]) - weights
        velocity = momentum * velocity + step
        weights = (weights + (step + momentum * velocity if nesterov else velocity)).astype("f")
        now += durations[used].max()
        yield now, 100 * federation.accuracy(weights)


def time_needed(sooner: Sequence[np.ndarray]) -> str:
    """Returns the default's time as a part of tuned rounds': the median of each run's mean."""
    with np.errstate(divide="ignore"):
        return f"{np.median(np.mean(1 / np.array(sooner), 1)):.2f}"
