"""Compares the default with FedAvg for trainings that are no descent on one loss.

    python benchmarks/defaults/other_trainings.py [FIRST_SEED [COUNT]]

Each seed draws a task of each kind, and 3 to 8 clients. All of them report a loss. The clients are
equally fast, or a third of them need 2.5 times as long.
"""

import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np

import fluffle as fl

ROUNDS, ROWS, BATCH = 60, 128, 32


class Drawn(fl.ArrayTask):
    """A subclass has ``draw``, ``trained`` and ``error``, and its first weights in ``first``."""

    seeds_generators = False

    def __init__(self, *arguments, **named) -> None:
        super().__init__(*arguments, **named)
        rng = np.random.default_rng([self.seed, 9])
        self.size = int(rng.integers(3, 9))
        self.draw(rng)

    def weights(self):
        return {name: np.array(array, float) for name, array in self.first.items()}

    def client_indices(self, client):
        return np.arange(ROWS)

    def train(self, weights, client, rng, state):
        trained, loss = self.trained(dict(weights), self.rows[int(client)], rng)
        return trained, ROWS, {"loss": float(loss)}, {}

    def evaluate(self, weights):
        return {"loss": float(self.error(weights))}


class Gan(Drawn):
    """A generator shifts and scales noise, and a critic sees points and their squares."""

    def draw(self, rng):
        self.mean, self.deviation = rng.normal(size=2), rng.uniform(0.5, 1, 2)
        self.rate, self.reports_both = rng.choice([0.01, 0.02, 0.05]), rng.random() < 0.5
        self.rows = rng.normal(self.mean, self.deviation, (self.size, ROWS, 2))
        self.first = {"generator": [[0, 0], [1, 1]], "critic": np.zeros(5)}

    def trained(self, weights, rows, rng):
        (shift, scale), critic = weights["generator"], weights["critic"]
        losses = []
        for real in rng.permutation(rows).reshape(-1, BATCH, 2):
            noise = rng.normal(size=real.shape)
            fake = shift + scale * noise
            of_real, of_fake = (np.c_[x, x**2, np.ones(BATCH)] for x in (real, fake))
            p_real, p_fake = (0.5 + 0.5 * np.tanh(f @ critic / 2) for f in (of_real, of_fake))
            of_critic = -np.log(p_real * (1 - p_fake) + 1e-9)
            losses.append(self.reports_both * of_critic - np.log(p_fake + 1e-9))
            critic = critic + self.rate * ((1 - p_real) @ of_real - p_fake @ of_fake) / BATCH
            pull = self.rate * (1 - p_fake)[:, None] * (critic[:2] + 2 * critic[2:4] * fake)
            shift, scale = shift + pull.mean(0), scale + (pull * noise).mean(0)
        return {"generator": np.array([shift, scale]), "critic": critic}, np.mean(losses)

    def error(self, weights):
        shift, scale = weights["generator"]
        return np.linalg.norm([shift - self.mean, abs(scale) - self.deviation])


class Game(Drawn):
    """One player lowers x·y + d (x² − y²) / 2, and the other raises it. The answer is 0."""

    def draw(self, rng):
        self.rate = rng.choice([0.02, 0.05, 0.1])
        self.damping = self.rate * rng.uniform(0.7, 2)
        self.rows = 0.1 * rng.normal(size=(self.size, 2, 4))
        self.rows -= self.rows.mean(0)
        self.first = {"both": rng.normal(size=(2, 4))}

    def trained(self, weights, rows, rng):
        x, y = weights["both"] - rows
        for _ in range(3):
            x, y = x - self.rate * (y + self.damping * x), y + self.rate * (x - self.damping * y)
        return {"both": np.array([x, y]) + rows}, x @ y + self.damping * (x @ x - y @ y) / 2

    def error(self, weights):
        return np.linalg.norm(weights["both"])


class TemporalDifference(Drawn):
    """Learns the values of twelve states in a ring. The model circles, although its loss falls."""

    def draw(self, rng):
        self.rate = rng.choice([0.3, 0.5, 0.9])
        moves = 0.9 * np.roll(np.eye(12), 1, 1) + 0.1 * np.eye(12)
        self.matrix = np.eye(12) - 0.95 * moves
        self.rows = rng.normal(size=12) + 0.3 * rng.normal(size=(self.size, 12))
        self.first = {"values": np.full(12, -0.01)}

    def trained(self, weights, rewards, rng):
        values = weights["values"]
        for _ in range(2):
            errors = rewards - self.matrix @ values
            values = values + self.rate * errors
        return {"values": values}, np.mean(errors**2)

    def error(self, weights):
        """Returns the relative error plus 0.02, so that two tiny errors count as equal."""
        truth = np.linalg.solve(self.matrix, self.rows.mean(0))
        return np.linalg.norm(weights["values"] - truth) / np.linalg.norm(truth) + 0.02


class KMeans(Drawn):
    """A training is one step of Lloyd's algorithm."""

    def draw(self, rng):
        centres = 2 * rng.normal(size=(5, 3))
        mixes = rng.dirichlet([rng.choice([1, 100])] * 5, self.size)
        spread = rng.uniform(0.3, 1.5, (5, 3))
        chosen = np.array([rng.choice(5, ROWS, p=mix) for mix in mixes])
        self.rows = rng.normal(centres[chosen], spread[chosen])
        self.first = {"centres": rng.choice(self.rows.reshape(-1, 3), 5, replace=False)}

    def trained(self, weights, rows, rng):
        centres = weights["centres"].copy()
        squares = np.square(rows[:, None] - centres).sum(-1)
        for number in np.unique(nearest := squares.argmin(1)):
            centres[number] = rows[nearest == number].mean(0)
        return {"centres": centres}, squares.min(1).mean()

    def error(self, weights):
        return np.square(self.rows[..., None, :] - weights["centres"]).sum(-1).min(-1).mean()


class Regression(Drawn):
    """A slow descent. A subclass keeps something beside it, and does not name it as statistics."""

    def draw(self, rng):
        self.truth = rng.normal(size=4)
        self.memory = rng.choice([0.5, 0.9, 0.99])
        self.rows = rng.normal(size=(self.size, ROWS, 4)) * rng.uniform(0.3, 1, 4)
        self.first = {"w": np.zeros(4), "kept": np.ones(4)}

    def trained(self, weights, rows, rng):
        errors = rows @ (weights["w"] - self.truth)
        w = weights["w"] - 0.05 * errors @ rows / ROWS
        return {"w": w, "kept": self.kept(weights["kept"], rows)}, np.mean(errors**2)


class Counts(Regression):
    """The clients count their positive values."""

    def kept(self, counts, rows):
        return counts + (rows > 0).sum(0)

    def error(self, weights):
        """Returns the factor by which the counts are too high."""
        return weights["kept"].sum() / (ROUNDS * (self.rows > 0).sum() / self.size)


class Variances(Regression):
    """The clients keep running variances, which fall from 1 to small values."""

    def kept(self, variances, rows):
        return self.memory * variances + (1 - self.memory) * rows.var(0) / 100

    def error(self, weights):
        """Returns the largest factor between a variance and the right one."""
        ratios = weights["kept"] / (self.rows.var(1).mean(0) / 100)
        return max(ratios.max(), 1 / ratios.min()) if ratios.min() > 0 else np.inf


KINDS = {"GAN": Gan, "game": Game, "k-means": KMeans, "counts": Counts, "variances": Variances}
KINDS["TD learning"] = TemporalDifference
#: The kinds that late deltas can spoil.
CIRCLING = ("GAN", "game", "TD learning")


def ratio(kind: type[Drawn], seed: int, slowness: float = 1.0, **keys) -> float:
    """Returns the default's mean error in the last half of a run, as a multiple of that of FedAvg
    in the same time. It is inf if any version is useless.
    """
    task = kind(1, fl.Experiment().partition, seed)
    seconds = [slowness if client < task.size // 3 else 1.0 for client in range(task.size)]
    keys["devices"] = {"client_delays_s": [[one, 0.0] for one in seconds]}
    keys |= {"clients": task.size, "seed": seed, "versions": ROUNDS, "keep_versions": ROUNDS}
    keys |= {"clock": "virtual", "every_updates": 0, "slots": 1, "progress": False}
    with TemporaryDirectory() as folder:
        run = fl.run(task=kind, out=Path(folder, "run"), **keys)
        versions = (run.weights(version + 1).items() for version in range(ROUNDS))
        ours = [task.error({key.split("/")[1]: a for key, a in arrays}) for arrays in versions]
        rounds = round(run.summary["virtual_s"] / slowness)
    weights, rng, theirs = task.weights(), np.random.default_rng(seed), []
    for _ in range(rounds):
        sent = [task.train(weights, client, rng, None)[0] for client in range(task.size)]
        weights = {name: np.mean([one[name] for one in sent], 0) for name in weights}
        theirs.append(task.error(weights))
    if not np.isfinite(ours).all():
        return np.inf
    return np.mean(ours[ROUNDS // 2 :]) / np.mean(theirs[rounds // 2 :])


def main(first: int = 8000, count: int = 20) -> None:
    print("| training | median | worst |")
    rows = {title: (kind, {}) for title, kind in KINDS.items()}
    for title in CIRCLING:
        rows[f"{title}, slow clients"] = KINDS[title], {"slowness": 2.5}
        rows[f"{title}, slow clients, `quorum = 2`"] = KINDS[title], {"slowness": 2.5, "quorum": 2}
    for title, (kind, keys) in rows.items():
        ratios = [ratio(kind, seed, **keys) for seed in range(first, first + count)]
        print(f"| {title} | {np.quantile(ratios, 0.5, method='lower'):.2f} | {max(ratios):.2f} |")


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
