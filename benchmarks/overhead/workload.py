"""A task whose training costs almost nothing, so that a run's time is Fluffle's own."""

from collections.abc import Callable
from typing import Any

import numpy as np

import fluffle as fl

#: A job with Fluffle, and without.
Sides = tuple[Callable[[], float], Callable[[], float]]
Weights = dict[str, np.ndarray]
ROUNDS = {"strategy": "fedavg", "mode": "cohort"}


def scaled(usual: int, scale: float, least: int = 2) -> int:
    return max(least, round(usual * scale))


def trained(weights: Weights, client: int) -> Weights:
    """Moves each weight a tenth of the way to 1, 2 or 3, as the client's number says."""
    goal = np.float32(1 + client % 3)
    return {name: array + (goal - array) / 10 for name, array in weights.items()}


class Drift(fl.ArrayTask):
    def __init__(self, tensors: int = 2, size: int = 100) -> None:
        self.tensors, self.size = tensors, size

    def weights(self) -> Weights:
        return {f"t{i}": np.zeros(self.size, np.float32) for i in range(self.tensors)}

    def client_indices(self, client: str) -> np.ndarray:
        return np.arange(10)

    def train(self, weights: Weights, client: str, rng: Any, state: Any) -> Any:
        return trained(weights, int(client)), 10, {}, {}

    def evaluate(self, weights: Weights) -> dict[str, float]:
        return {"loss": loss_of(weights)}


def loss_of(weights: Weights) -> float:
    return 4 - float(weights["t0"][0])


def simulate(task: Any, out: str = "out", parameters: Any = (), **keys: Any) -> fl.Run:
    """By default, only the last version is evaluated."""
    usual = {"clock": "virtual", "slots": 1, "every_updates": 10**9, "progress": False}
    return fl.run({"task": {"parameters": dict(parameters)}}, task=task, out=out, **usual | keys)


def plain_rounds(
    task: Drift, clients: int, versions: int, combine: Callable[[Any], Weights] | None = None
) -> float:
    """Trains all clients in each round, and saves each version. Returns the last loss."""
    weights = task.weights()
    for _ in range(versions):
        weights = (combine or mean)(trained(weights, client) for client in range(clients))
        np.save("version.npy", np.concatenate([*weights.values()]))
    return loss_of(weights)


def mean(models: Any) -> Weights:
    sums = {name: array.astype(np.float64) for name, array in next(models).items()}
    count = 1
    for model in models:
        count += 1
        for name, array in model.items():
            sums[name] += array
    return {name: (total / count).astype(np.float32) for name, total in sums.items()}
