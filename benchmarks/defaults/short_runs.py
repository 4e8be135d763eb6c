"""Compares every version of short runs with FedAvg after the same work, on the training loss.

    python benchmarks/defaults/short_runs.py [FIRST_SEED [COUNT]]

Each seed draws a small task for 2 to 10 equally fast clients. FedAvg is a plain loop.
"""

import math
import sys
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np

import fluffle as fl

KINDS = ("regression", "table", "fine-tuning", "batch norm", "many epochs", "linear")
SETTINGS = {
    "virtual clock": {"clock": "virtual"},
    "quorum = 3": {"clock": "virtual", "quorum": 3},
    "half at work": {"clock": "virtual", "concurrency": 0.5},
    "real clock": {"slots": 2},
}
ROUNDS, BATCH, HIDDEN, CLASSES = 10, 32, 24, 3
#: FedAvg's loss is the highest of so many runs, which shuffle differently.
REPEATS = 3


class SmallTask(fl.ArrayTask):
    """A linear model or a perceptron, for a regression or for three classes."""

    seeds_generators = False

    def __init__(self, *arguments, **named) -> None:
        super().__init__(*arguments, **named)
        seed = self.seed
        rng = np.random.default_rng([seed, 5])
        self.kind = kind = KINDS[seed % len(KINDS)]
        self.size = int(rng.integers(2, 11)), int(rng.choice([64, 160])), int(rng.choice([4, 13]))
        may_classify = kind not in ("regression", "linear")
        self.classifies = kind == "table" or (may_classify and rng.random() < 0.5)
        self.passes = 20 if kind == "many epochs" else int(rng.choice([1, 3, 10]))
        # Like prices of houses, the targets may be far from the first predictions.
        self.offset, self.scale = (0, 1) if self.classifies or rng.random() < 0.5 else (22, 9)
        self.has_adam = rng.random() < 0.7
        rates = (0.03, 0.2) if self.classifies else (0.01 / self.scale, 0.05 / self.scale)
        self.rate = float(rng.choice((0.003, 0.01, 0.03) if self.has_adam else rates))
        self.memory = float(rng.choice([0.9, 0.99]))
        self.shift, self.noise = rng.choice([0, 0.5]), rng.choice([0.1, 0.5])
        features, outputs = self.size[2], CLASSES if self.classifies else 1
        truth = rng.normal(size=(features, outputs)) / features**0.5
        self.first = self._first_weights(features, outputs, rng)
        if kind == "fine-tuning":
            self._draw_data(truth + 0.3 * rng.normal(size=truth.shape) / features**0.5, rng)
            *_, self.first = self.fedavg(max(3, 30 // self.passes) * [range(self.size[0])], rng)
        self._draw_data(truth, rng)

    def _first_weights(self, features, outputs, rng):
        def kernel(*shape):
            return rng.normal(size=shape) * (2 / sum(shape)) ** 0.5

        if self.kind == "linear":
            return {"w": kernel(features, outputs), "b": np.zeros(outputs)}
        weights = {"w": kernel(HIDDEN, outputs), "b": np.zeros(outputs)}
        weights |= {"u": kernel(features, HIDDEN), "c": np.zeros(HIDDEN)}
        if self.kind == "batch norm":
            self.running_statistics = ("mean", "variance")
            weights |= {"gain": np.ones(HIDDEN), "mean": np.zeros(HIDDEN)}
            weights["variance"] = np.ones(HIDDEN)
        return weights

    def _draw_data(self, truth, rng):
        clients, rows, features = self.size
        self.x = rng.normal(size=self.size) + self.shift * rng.normal(size=(clients, 1, features))
        z = self.x @ truth + 0.3 * np.sin(2 * self.x[..., :1])
        z += self.noise * rng.normal(size=(clients, rows, truth.shape[1]))
        self.y = np.eye(CLASSES)[z.argmax(-1)] if self.classifies else self.offset + self.scale * z

    def weights(self):
        return dict(self.first)

    def client_indices(self, client):
        return np.arange(self.size[1])

    def train(self, weights, client, rng, state):
        x, y = self.x[int(client)], self.y[int(client)]
        weights, moments, losses = dict(weights), {}, []
        batches = np.concatenate([rng.permutation(len(x)) for _ in range(self.passes)])
        for step, rows in enumerate(batches.reshape(-1, BATCH), 1):
            gradients, loss = self._gradients(weights, x[rows], y[rows])
            losses.append(loss)
            for name, gradient in gradients.items():
                if self.has_adam:
                    mean, square = moments.get(name, (0.0, 0.0))
                    mean, square = 0.9 * mean + 0.1 * gradient, 0.999 * square + gradient**2 / 1000
                    moments[name] = mean, square
                    bias = (1 - 0.999**step) ** 0.5 / (1 - 0.9**step)
                    gradient = bias * mean / (np.sqrt(square) + 1e-7)
                weights[name] = weights[name] - self.rate * gradient
        return weights, len(x), {"loss": float(np.mean(losses[-len(x) // BATCH :]))}, {}

    def _gradients(self, weights, x, y):
        """Returns the gradients and the loss, and updates the running statistics."""
        hidden = x
        if "u" in weights:
            z = x @ weights["u"]
            if "gain" in weights:
                for name, value in (("mean", z.mean(0)), ("variance", z.var(0))):
                    weights[name] = self.memory * weights[name] + (1 - self.memory) * value
                deviation = np.sqrt(z.var(0) + 1e-3)
                z = (z - z.mean(0)) / deviation
            hidden = np.maximum(z * weights.get("gain", 1) + weights["c"], 0)
        outputs = self._outputs(weights, hidden)
        errors = (outputs - y) * (1 if self.classifies else 2) / len(x)
        found = {"w": hidden.T @ errors, "b": errors.sum(0)}
        if "u" in weights:
            back = errors @ weights["w"].T * (hidden > 0)
            found["c"] = back.sum(0)
            if "gain" in weights:
                found["gain"] = (back * z).sum(0)
                back = back * weights["gain"]
                back = (back - back.mean(0) - z * (back * z).mean(0)) / deviation
            found["u"] = x.T @ back
        return found, self._loss(outputs, y)

    def _loss(self, outputs, y):
        if self.classifies:
            return float(-np.log((outputs * y).sum(-1) + 1e-9).mean())
        return float(np.mean((outputs - y) ** 2))

    def _outputs(self, weights, hidden):
        z = hidden @ weights["w"] + weights["b"]
        if not self.classifies:
            return z
        z = np.exp(z - z.max(-1, keepdims=True))
        return z / z.sum(-1, keepdims=True)

    def evaluate(self, weights):
        hidden = self.x
        if "u" in weights:
            z = self.x @ weights["u"]
            if "gain" in weights:
                z = weights["gain"] * (z - weights["mean"]) / np.sqrt(weights["variance"] + 1e-3)
            hidden = np.maximum(z + weights["c"], 0)
        return {"loss": self._loss(self._outputs(weights, hidden), self.y)}

    def fedavg(self, cohorts, rng):
        """Yields the weights after each round."""
        weights = self.first
        for cohort in cohorts:
            trained = [self.train(weights, client, rng, None)[0] for client in cohort]
            weights = {name: np.mean([one[name] for one in trained], 0) for name in weights}
            yield weights


@dataclass(frozen=True)
class Comparison:
    task: SmallTask

    @classmethod
    def draw(cls, seed: int) -> Comparison:
        return cls(SmallTask(1, fl.Experiment().partition, seed))

    def losses(self, cohorts) -> np.ndarray:
        """Returns FedAvg's loss after each round."""
        task = self.task
        runs = [task.fedavg(cohorts, np.random.default_rng([task.seed, n])) for n in range(REPEATS)]
        return np.max([[task.evaluate(weights)["loss"] for weights in run] for run in runs], 0)

    def ratios(self, **keys) -> dict[float, float]:
        """Returns each version's loss as a part of FedAvg's, by its work in rounds, from 2 on. A
        concurrency is a share of the clients, and FedAvg then has the same clients in each round.
        """
        clients = self.task.size[0]
        keys |= {"quorum": min(keys["quorum"], clients)} if "quorum" in keys else {}
        if "concurrency" in keys:
            keys["concurrency"] = math.ceil(keys["concurrency"] * clients)
        cohort = keys.get("concurrency", clients)
        versions = ROUNDS * cohort // keys.get("quorum", cohort)
        keys |= {"clients": clients, "versions": versions, "keep_versions": versions}
        keys |= {"seed": self.task.seed, "every_updates": 0}
        with TemporaryDirectory() as folder:
            run = fl.run(task=SmallTask, out=Path(folder, "run"), progress=False, **keys)
            cohorts = (ROUNDS + 1) * [range(clients)]
            if "concurrency" in keys:
                trained = run.updates[run.updates["version"] > 0].groupby("version")["client"]
                cohorts = [list(names) for _, names in trained]
            losses, found = self.losses(cohorts), {}
            for version, updates in run.history["updates_total"].items():
                if 2 <= (work := updates / cohort) <= ROUNDS:
                    arrays = run.weights(version).items()
                    loss = self.task.evaluate({k.split("/")[1]: a for k, a in arrays})["loss"]
                    found[work] = loss / losses[int(work) - 1 : int(np.ceil(work))].max()
        return found


def main(first: int = 5000, count: int = 120) -> None:
    worst = {(kind, name): [] for kind in KINDS for name in SETTINGS}
    for seed in range(first, first + count):
        comparison = Comparison.draw(seed)
        task = comparison.task
        for name, setting in SETTINGS.items():
            ratios = comparison.ratios(**setting)
            work = max(ratios, key=ratios.get)
            worst[task.kind, name].append(ratios[work])
            if ratios[work] > 1.1:
                print(f"seed {seed}, {task.kind}, {name}: {ratios[work]:.2f} at round {work:.1f}")
    print("| | " + " | ".join(SETTINGS) + " |")
    for kind in KINDS:
        rows = (np.array(worst[kind, name]) for name in SETTINGS)
        print(f"| {kind} |", *(f"{row.max():.2f} ({(row > 1.1).sum()}) |" for row in rows))


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
