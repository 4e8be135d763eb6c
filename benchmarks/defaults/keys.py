"""Draws combinations of keys that name no strategy, and compares each run's end with FedAvg's.

    python benchmarks/defaults/keys.py [FIRST_SEED [COUNT]]

The clients have different sizes, speeds and optima. FedAvg is a plain loop over all of them.
"""

import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np

import fluffle as fl

#: A run has the work of about so many rounds of all clients.
ROUNDS = 60
FEATURES = 6
#: Sizes differ by at most this factor, which is the default of ``secure_aggregation.max_weight``.
SIZES = 16


class Shops(fl.ArrayTask):
    """Each training goes a part of the way to the client's own optimum."""

    seeds_generators = False

    def __init__(self, *arguments, **named) -> None:
        super().__init__(*arguments, **named)
        rng = np.random.default_rng([self.seed, 7])
        clients = int(rng.choice([4, 6, 12, 20]))
        self.sizes = 10 * np.clip(rng.lognormal(1, 1, clients).round(), 1, SIZES).astype(int)
        self.seconds = rng.lognormal(0, rng.choice([0, 1]), clients)
        self.seconds *= rng.choice([np.ones(clients), self.sizes / self.sizes.min()])
        self.optima = 0.1 * rng.normal(size=(clients, FEATURES)) + 0.4
        # Large and slow clients differ from the others, so that a wrong weight shows.
        self.optima[:, 0] += 0.1 * np.log(self.sizes / self.sizes.mean())
        self.optima[:, 1] += 0.1 * np.log(self.seconds / self.seconds.mean())
        self.pace = rng.uniform(0.15, rng.choice([0.3, 1]), FEATURES)

    def weights(self):
        return {"w": np.zeros(FEATURES, np.float32)}

    def client_indices(self, client):
        return np.arange(self.sizes[int(client)])

    def train(self, weights, client, rng, state):
        way = self.optima[int(client)] - weights["w"]
        w = (weights["w"] + self.pace * way).astype(np.float32)
        return {"w": w}, self.sizes[int(client)], {"loss": float(self.pace @ way**2)}, {}

    def evaluate(self, weights):
        return {"loss": float(np.square(weights["w"] - self.optima.mean(0)).sum())}

    def fedavg(self, sizes):
        weights = self.weights()
        for _ in range(5 * ROUNDS):
            trained = [self.train(weights, c, None, None)[0]["w"] for c in range(len(sizes))]
            weights = {"w": np.average(trained, 0, sizes)}
        return weights["w"]


def draw_keys(task: Shops, rng: np.random.Generator) -> dict:
    """Returns keys that fit together."""
    clients = len(task.sizes)
    at_once = int(rng.choice([clients, clients, max(3, clients // 2), max(3, clients // 4)]))
    secrecy = [
        {},
        {},
        {"max_cache_mb": 1e-6},
        {"secure_aggregation.min_clients": 2, "norm_factor": 0, "max_value": 4.0},
        {"privacy.clip_norm": 5.0, "privacy.noise_multiplier": 1e-4},
    ]
    keys = secrecy[rng.integers(len(secrecy))]
    if rng.random() < 0.1:
        return keys | {"mode": "cohort", "versions": ROUNDS}
    ends = [
        {},
        {},
        {"quorum": 3},
        {"quorum": at_once},
        {"deadline_s": float(task.seconds.max() / 2)},
    ]
    others = [{}, {}, {"server_learning_rate": 0.5}, {"once_per_version": True}]
    keys |= ends[rng.integers(len(ends))] | others[rng.integers(len(others))]
    versions = ROUNDS * clients // keys.get("quorum", at_once)
    if "deadline_s" in keys:  # a round of FedAvg lasts as long as two such versions
        versions *= 2
    return keys | {"concurrency": at_once, "versions": versions}


def distance(seed: int) -> tuple[float, dict]:
    """Returns how far a run ends from FedAvg, as a part of the distance of a usual client's
    optimum, and the run's keys. Single versions scatter, so the end is the mean of the last half.
    """
    task = Shops(1, fl.Experiment().partition, seed)
    keys = draw_keys(task, np.random.default_rng([seed, 8]))
    versions = keys["versions"]
    fixed = {"clients": len(task.sizes), "seed": seed, "keep_versions": versions}
    fixed |= {"client_delays_s": [[seconds, seconds / 10] for seconds in task.seconds.tolist()]}
    fixed |= {"clock": "virtual", "every_updates": 0, "progress": False}
    with TemporaryDirectory() as folder:
        run = fl.run(task=Shops, out=Path(folder, "run"), **fixed, **keys)
        later = range(versions // 2 + 1, versions + 1)
        end = np.mean([run.weights(version)["trainable/w"] for version in later], 0)
    sizes = np.ones(len(task.sizes)) if "privacy.clip_norm" in keys else task.sizes
    expected = task.fedavg(sizes)
    usual = np.average(np.square(task.optima - expected).sum(1), weights=sizes) ** 0.5
    return float(np.linalg.norm(end - expected) / usual), keys


def main(first: int = 7000, count: int = 100) -> None:
    found = []
    for seed in range(first, first + count):
        far, keys = distance(seed)
        found.append(far)
        print(f"seed {seed}: {far:.3f} {keys}", flush=True)
    print(f"median {np.median(found):.3f}, nine of ten {np.quantile(found, 0.9):.3f}", end=", ")
    print(f"worst {max(found):.3f}")


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
