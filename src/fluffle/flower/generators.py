"""Lets a ServerApp and its ClientApps share the global random generators of one process.

Flower runs each app in a process of its own, so apps use these generators freely.
"""

import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np

from fluffle.base.global_random import seed_frameworks, seed_globally

_ALONE = threading.RLock()
_here = threading.local()
_noise_repeats = False


@contextmanager
def repeatable_noise(repeats: bool) -> Iterator[None]:
    """Inside this context, the run's seed decides the clients' noise if ``repeats`` is true.
    Everybody who knows the seed can remove such noise, so this is only for simulations.
    """
    global _noise_repeats
    _noise_repeats = repeats
    try:
        yield
    finally:
        _noise_repeats = False


def noise_repeats() -> bool:
    """Returns whether the run's seed may decide the noise that clients add for their privacy."""
    return _noise_repeats


@contextmanager
def exclusive_rng(seed: int | None) -> Iterator[None]:
    """Inside this context, only this thread runs the app, with random numbers from ``seed``. With
    None, the seeds come from the operating system.
    """
    with _ALONE:
        seed_globally(seed)
        _here.is_alone = True
        try:
            yield
        finally:
            _here.is_alone = False


def holds_rng() -> bool:
    """Returns whether this thread is inside ``exclusive_rng``. On a grid, only a ClientApp is."""
    return getattr(_here, "is_alone", False)


@contextmanager
def seed_for_import(seed: int) -> Iterator[None]:
    """Seed the generators for a ServerApp that is imported inside this context. If the app seeds
    them itself, its seeds stay.
    """
    seed_globally(seed)
    yield
    torch = sys.modules.get("torch")
    # Without a seed, PyTorch has chosen a much larger number.
    if torch is None or torch.initial_seed() >= 2**32:
        seed_frameworks(seed)


def seed_of(*numbers: int) -> int:
    """Returns a seed that depends only on these numbers."""
    return int(np.random.SeedSequence(numbers).generate_state(1)[0])
