"""Recipes of a tiny data set, with sources that work or fail."""

from pathlib import Path

import numpy as np

from fluffle.worker.datasets import mnist
from fluffle.worker.datasets.recipe import (
    Arrays,
    Expected,
    Progress,
    Recipe,
    Source,
    Unavailable,
    sha256,
)

SMALL: Arrays = {
    "x_train": np.arange(12, dtype=np.uint8).reshape(3, 2, 2),
    "y_train": np.array([1, 0, 1], np.uint8),
    "x_test": np.full((1, 2, 2), 7, np.uint8),
    "y_test": np.array([1], np.uint8),
}


def recipe(*sources: Source, sums: bool = True) -> Recipe:
    checks = {k: Expected(a.shape, sha256(a) if sums else None) for k, a in SMALL.items()}
    return Recipe("small", "", checks, sources, (), mnist.read_npz)


def good(folder: Path, progress: Progress) -> Arrays:
    return SMALL


def absent(folder: Path, progress: Progress) -> Arrays:
    raise Unavailable("not there")
