"""The model, the data and the training, which all programs share. This file needs only NumPy.

The variable ``LINKS_FOLDER`` names a run's folder. The data and the file ``go`` lie beside it.
"""

from __future__ import annotations

import os
import time
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

import numpy as np

Weights = dict[str, np.ndarray]

SITES = 4
WIDTHS = (784, 1250, 1200, 10)
LAYERS = range(len(WIDTHS) - 1)
NAMES = [f"{kind}{layer}" for layer in LAYERS for kind in "wb"]
EXAMPLES = 3000
TEST_EXAMPLES = 2000
BATCH_SIZE = 64
LEARNING_RATE = 0.05
#: A training waits until this time is over, so that the machine's load does not change it.
TRAINING_S = 5.0
#: More than any run needs: measure.py ends the runs.
ROUNDS = 100_000
#: The accuracy, and that of the worst site. FedAvg has both after four rounds.
TARGETS = (0.75, 0.68)


class Reached(NamedTuple):
    """A version, with the time and the bytes that it has cost."""

    seconds: float
    size: float
    version: int

    def __str__(self) -> str:
        return f"{self.seconds:.0f} s, {self.size / 1e6:.0f} MB (version {self.version})"


def first_weights() -> Weights:
    rng = np.random.default_rng(0)
    weights = {}
    for layer, (inputs, outputs) in enumerate(pairwise(WIDTHS)):
        deviation = (2 / inputs) ** 0.5
        weights[f"w{layer}"] = deviation * rng.standard_normal((inputs, outputs), np.float32)
        weights[f"b{layer}"] = np.zeros(outputs, np.float32)
    return weights


def write_data(dataset: Path, data: Path) -> None:
    """Deal each class to the sites in shares from a Dirichlet distribution with alpha = 0.5."""
    rng = np.random.default_rng(0)
    x, y = _examples(dataset, "train", EXAMPLES)
    shares = rng.dirichlet([0.5] * SITES, size=10)
    owners = np.array([rng.choice(SITES, p=shares[label]) for label in y])
    for site in range(SITES):
        np.savez(data / f"site{site}.npz", x=x[owners == site], y=y[owners == site])
    x, y = _examples(dataset, "test", TEST_EXAMPLES)
    np.savez(data / "test.npz", x=x, y=y, shares=shares)


def _examples(dataset: Path, part: str, count: int) -> tuple[np.ndarray, np.ndarray]:
    pixels = np.load(dataset / f"x_{part}.npy")[:count].reshape(count, -1)
    return pixels.astype(np.float32) / 255 - 0.3, np.load(dataset / f"y_{part}.npy")[:count]


def examples_of(site: int) -> tuple[np.ndarray, np.ndarray]:
    x, y = np.load(folder().parent / f"site{site}.npz").values()
    return x, y


def _activations(weights: Weights, x: np.ndarray) -> list[np.ndarray]:
    """Returns the input of each layer, and then the logits."""
    found = [x]
    for layer in LAYERS:
        outputs = found[-1] @ weights[f"w{layer}"] + weights[f"b{layer}"]
        found.append(outputs if layer == LAYERS[-1] else np.maximum(outputs, 0))
    return found


def train(
    weights: Weights, site: int, version: int, seconds: float = TRAINING_S
) -> tuple[Weights, int]:
    """Train one epoch with SGD. Returns the new weights, and the site's number of examples."""
    end = time.monotonic() + seconds
    x, y = examples_of(site)
    weights = {name: np.array(weights[name], np.float32) for name in NAMES}
    order = np.random.default_rng([site, version]).permutation(len(y))
    for batch in np.array_split(order, len(y) // BATCH_SIZE):
        *inputs, logits = _activations(weights, x[batch])
        error = np.exp(logits - logits.max(axis=1, keepdims=True))
        error /= error.sum(axis=1, keepdims=True)
        error[np.arange(len(batch)), y[batch]] -= 1
        error *= LEARNING_RATE / len(batch)
        for layer in reversed(LAYERS):
            step = inputs[layer].T @ error
            weights[f"b{layer}"] -= error.sum(axis=0)
            if layer:
                error = (error @ weights[f"w{layer}"].T) * (inputs[layer] > 0)
            weights[f"w{layer}"] -= step
    time.sleep(max(0, end - time.monotonic()))
    return weights, len(y)


def accuracies(weights: Weights, data: Path) -> tuple[float, float]:
    """Returns the test accuracy, and that of the worst site, with the site's mix of classes."""
    x, y, shares = np.load(data / "test.npz").values()
    is_right = _activations(weights, x)[-1].argmax(axis=1) == y
    of_sites = [np.average(is_right, weights=shares[y, site]) for site in range(SITES)]
    return float(is_right.mean()), float(min(of_sites))


def folder() -> Path:
    return Path(os.environ["LINKS_FOLDER"])


def wait_for_start() -> None:
    """Say that this server's sites are connected, and wait until those of all runs are."""
    (folder() / "ready").touch()
    while not (folder().parent / "go").exists():
        time.sleep(0.1)


def publish(version: int, weights: Weights) -> None:
    """Give a server's model to measure.py. The clock starts with version 0."""
    np.savez(folder() / "new.npz", made_at=time.time(), **weights)
    (folder() / "new.npz").rename(folder() / f"version{version}.npz")
