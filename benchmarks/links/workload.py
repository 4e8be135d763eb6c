"""The model, the data and the training, which all programs share. This file needs only NumPy.

The variable ``LINKS_FOLDER`` names a run's folder. The data and the file ``go`` lie beside it.
"""

import json
import os
import time
from collections.abc import Iterator
from itertools import islice, pairwise
from pathlib import Path
from typing import NamedTuple

import numpy as np

Weights = dict[str, np.ndarray]

SITES = 4
WIDTHS = (784, 1250, 1200, 10)
EXAMPLES = {"train": 3000, "test": 2000}
BATCH_SIZE = 64
#: A training waits until this time is over, so that the machine's load does not change it.
TRAINING_S = 5.0
#: More than any run needs: measure.py ends the runs.
ROUNDS = 100_000


class Recipe(NamedTuple):
    """How a model learns, and what it has to reach."""

    learning_rate: float
    #: FedAvg has this accuracy, and that of the worst site, within five rounds.
    target: float
    worst_target: float
    #: FedAvg has this accuracy after about twenty rounds.
    far_target: float


PERCEPTRON = Recipe(0.05, target=0.75, worst_target=0.68, far_target=0.82)
PRETRAINED = Recipe(0.03, target=0.73, worst_target=0.66, far_target=0.77)


class Reached(NamedTuple):
    """A version, with the time and the bytes that it has cost."""

    seconds: float
    size: float
    version: int

    def __str__(self) -> str:
        return f"{self.seconds:.0f} s, {self.size / 1e6:.0f} MB (version {self.version})"


def first_weights() -> Weights:
    return dict(np.load(folder().parent / "first.npz"))


def _new_layers(widths: tuple[int, ...], seed: int, first: int = 0) -> Weights:
    rng = np.random.default_rng(seed)
    weights = {}
    for layer, (inputs, outputs) in enumerate(pairwise(widths), first):
        deviation = (2 / inputs) ** 0.5
        weights[f"w{layer}"] = deviation * rng.standard_normal((inputs, outputs), np.float32)
        weights[f"b{layer}"] = np.zeros(outputs, np.float32)
    return weights


def write_data(
    dataset: Path,
    data: Path,
    seed: int = 0,
    pretrained: Path | None = None,
    sites: int = SITES,
    widths: tuple[int, ...] = WIDTHS,
) -> None:
    """Deal each class to the sites in shares from a Dirichlet distribution with alpha = 0.5.

    seed: changes the new weights and the order of the batches, but not the sites' examples.
    pretrained: a file from pretrained.py, whose model replaces the perceptron.
    sites: further sites bring further examples.
    """
    x, y = images(dataset, "train", EXAMPLES["train"] * sites // SITES)
    x_test, y_test = images(dataset, "test")
    if pretrained:
        weights = dict(np.load(pretrained))
        x, x_test = weights.pop("train"), weights.pop("test")
        weights |= _new_layers((x.shape[1], WIDTHS[-1]), seed, first=len(_layers(weights)))
    else:
        weights = _new_layers(widths, seed)
    np.savez(data / "first.npz", **weights)
    (data / "settings.json").write_text(
        json.dumps([PRETRAINED if pretrained else PERCEPTRON, seed])
    )
    rng = np.random.default_rng(0)
    shares = rng.dirichlet([0.5] * sites, size=10)
    owners = np.array([rng.choice(sites, p=shares[label]) for label in y])
    for site in range(sites):
        np.savez(data / f"site{site}.npz", x=x[owners == site], y=y[owners == site])
    np.savez(data / "test.npz", x=x_test, y=y_test, shares=shares)


def settings(data: Path) -> tuple[Recipe, int]:
    """Returns the recipe and the seed."""
    recipe, seed = json.loads((data / "settings.json").read_text())
    return Recipe(*recipe), seed


def images(dataset: Path, part: str, count: int | None = None) -> tuple[np.ndarray, np.ndarray]:
    count = count or EXAMPLES[part]
    pixels = np.load(dataset / f"x_{part}.npy")[:count].reshape(count, -1)
    return pixels.astype(np.float32) / 255 - 0.3, np.load(dataset / f"y_{part}.npy")[:count]


def examples_of(site: int) -> tuple[np.ndarray, np.ndarray]:
    x, y = np.load(folder().parent / f"site{site}.npz").values()
    return x, y


def _layers(weights: Weights) -> range:
    return range(len(weights) // 2)


def activations(weights: Weights, x: np.ndarray) -> list[np.ndarray]:
    """Returns the input of each layer, and then the logits."""
    found = [x]
    for layer in _layers(weights):
        outputs = found[-1] @ weights[f"w{layer}"] + weights[f"b{layer}"]
        if outputs.shape == x.shape:  # the shortcut of the pretrained block
            outputs += x
        found.append(outputs if layer == _layers(weights)[-1] else np.maximum(outputs, 0))
    return found


def _batches(examples: int, rng: np.random.Generator) -> Iterator[np.ndarray]:
    while True:
        yield from np.array_split(rng.permutation(examples), examples // BATCH_SIZE)


def train(
    weights: Weights,
    site: int,
    version: int,
    seconds: float = TRAINING_S,
    steps: int | None = None,
    losses: list[float] | None = None,
) -> tuple[Weights, int]:
    """Train with SGD. Returns the new weights, and the site's number of examples.

    steps: this many batches instead of one epoch. losses: gets the loss of each batch.
    """
    end = time.monotonic() + seconds
    recipe, seed = settings(folder().parent)
    x, y = examples_of(site)
    weights = {name: np.array(weights[name], np.float32) for name in weights}
    batches = _batches(len(y), np.random.default_rng([site, version, seed]))
    for batch in islice(batches, steps or len(y) // BATCH_SIZE):
        *inputs, logits = activations(weights, x[batch])
        error = np.exp(logits - logits.max(axis=1, keepdims=True))
        error /= error.sum(axis=1, keepdims=True)
        if losses is not None:
            losses.append(float(-np.log(error[np.arange(len(batch)), y[batch]] + 1e-9).mean()))
        error[np.arange(len(batch)), y[batch]] -= 1
        error *= recipe.learning_rate / len(batch)
        for layer in reversed(_layers(weights)):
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
    is_right = activations(weights, x)[-1].argmax(axis=1) == y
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
