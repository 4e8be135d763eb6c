"""The job of all programs: four clients, and a model with the arrays of ResNet-18. Instead of
training, a client adds a number to each array. Needs only NumPy.
"""

import os
import time
from collections.abc import Mapping
from pathlib import Path

import numpy as np

CLIENTS = 4
#: The size of ResNet-18 with its usual width of 64.
RESNET_MB = 44.7

Weights = dict[str, np.ndarray]


def folder() -> Path:
    """Returns the folder of this run."""
    return Path(os.environ["DEPLOYMENT_FOLDER"])


def rounds() -> int:
    """Returns the number of rounds, with those that are not measured."""
    return int(os.environ["DEPLOYMENT_ROUNDS"])


def shapes(megabytes: float) -> dict[str, tuple[int, ...]]:
    """Returns the arrays of a ResNet-18 whose width gives about this size."""
    width = max(1, round(64 * (megabytes / RESNET_MB) ** 0.5))
    kernels = [(width, 3, 3, 3)]
    for factor in (1, 1, 2, 2, 4, 4, 8, 8):
        inputs, outputs = kernels[-1][0], factor * width
        kernels += [(outputs, inputs, 3, 3), (outputs, outputs, 3, 3)]
        if inputs != outputs:
            kernels.append((outputs, inputs, 1, 1))
    arrays = [shape for kernel in kernels for shape in (kernel, kernel[:1], kernel[:1])]
    arrays += [(10, 8 * width), (10,)]
    return {f"array{i:02}": shape for i, shape in enumerate(arrays)}


def first_weights() -> Weights:
    """Returns random weights, which no program can compress."""
    rng = np.random.default_rng(0)
    megabytes = float(os.environ["DEPLOYMENT_MB"])
    return {name: rng.random(shape, np.float32) for name, shape in shapes(megabytes).items()}


def examples(client: int) -> int:
    """Returns a client's weight in the mean."""
    return 100 * (client + 1)


def train(weights: Weights, client: int) -> Weights:
    """Add the client's number to all weights, in place if they are writable."""
    for name, array in weights.items():
        weights[name] = np.require(array, requirements="W")
        weights[name] += client
    return weights


def wait_for_all() -> None:
    """Wait until four processes have called this, so that none starts during a measured round."""
    (folder() / f"ready-{os.getpid()}").touch()
    while len([*folder().glob("ready-*")]) < CLIENTS:
        time.sleep(0.05)


def end_round() -> None:
    """Record the time at which the server has made a model, and which process the server is."""
    (folder() / f"server-{os.getpid()}").touch()
    with (folder() / "times").open("a") as file:
        print(time.time(), file=file)


def end_run(weights: Mapping[str, np.ndarray]) -> None:
    """Record how far the last model is from the exact mean."""
    clients = range(CLIENTS)
    added = rounds() * np.average(clients, weights=[examples(client) for client in clients])
    rng = np.random.default_rng(0)
    error = 0.0
    for name in shapes(float(os.environ["DEPLOYMENT_MB"])):  # one by one, to need little memory
        first = rng.random(weights[name].shape, np.float32)
        error = max(error, float(abs(weights[name] - first - added).max()))
    (folder() / "error.tmp").write_text(str(error))
    (folder() / "error.tmp").rename(folder() / "error")
