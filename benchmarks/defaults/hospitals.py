"""Federations whose clients differ in size, classes and labels, with a small network in NumPy.

The images are those of Fashion-MNIST, reduced to 7 × 7 pixels.
"""

import time
from functools import cache

import numpy as np

import fluffle as fl

HIDDEN, BATCH, RATE = 32, 50, 0.2
#: For sites, which train under the real clock.
SECONDS_PER_EXAMPLE = 0.001


@cache
def images():
    """Returns the training and test examples, each as (x, y)."""

    def reduced(x):
        pixels = x.reshape(-1, 7, 4, 7, 4).mean((2, 4), dtype=np.float32).reshape(len(x), -1)
        return (pixels / 255 - 0.3) * 2

    train, test = fl.load_data("fashion-mnist")
    return (reduced(train.x[:30_000]), train.y[:30_000]), (reduced(test.x[:3000]), test.y[:3000])


def forward(w, x):
    """Returns the hidden layer and the probabilities of the classes."""
    hidden = np.maximum(x @ w["w1"] + w["b1"], 0)
    logits = hidden @ w["w2"] + w["b2"]
    odds = np.exp(logits - logits.max(1, keepdims=True))
    return hidden, odds / odds.sum(1, keepdims=True)


class Federation(fl.ArrayTask):
    """Each client has its own mix of classes. A client's accuracy is that on its mix."""

    sizes: tuple[int, ...]
    #: The smaller this number is, the more the mixes differ.
    concentration: float
    #: The clients with four wrong labels of five.
    careless = range(0)

    def mix(self, number):
        return np.random.default_rng([self.seed, number]).dirichlet([self.concentration] * 10)

    def rows(self, number):
        (_, y), _ = images()
        chance = self.mix(number)[y]
        rng = np.random.default_rng([self.seed, number, 1])
        return rng.choice(len(y), self.sizes[number], p=chance / chance.sum())

    def weights(self):
        rng = np.random.default_rng(self.seed)
        shapes = {"w1": (49, HIDDEN), "b1": HIDDEN, "w2": (HIDDEN, 10), "b2": 10}
        return {name: rng.normal(0, 0.15, s).astype(np.float32) for name, s in shapes.items()}

    def client_indices(self, client):
        return np.arange(self.sizes[int(client.removeprefix("site-"))])

    def train(self, weights, client, rng, state):
        number = int(client.removeprefix("site-"))
        (x, y), _ = images()
        rows = self.rows(number)
        x, y = x[rows], y[rows]
        if number in self.careless:
            y = np.where(np.arange(len(y)) % 5 > 0, (y + 1) % 10, y)
        if client.startswith("site-"):
            time.sleep(SECONDS_PER_EXAMPLE * len(y))
        w = {name: array.copy() for name, array in weights.items()}
        loss = 0.0
        for batch in np.array_split(rng.permutation(len(y)), -(-len(y) // BATCH)):
            hidden, errors = forward(w, x[batch])
            loss -= np.log(errors[np.arange(len(batch)), y[batch]] + 1e-9).sum()
            errors[np.arange(len(batch)), y[batch]] -= 1
            errors *= RATE / len(batch)
            back = errors @ w["w2"].T * (hidden > 0)
            w["w2"] -= hidden.T @ errors
            w["b2"] -= errors.sum(0)
            w["w1"] -= x[batch].T @ back
            w["b1"] -= back.sum(0)
        return w, len(y), {"loss": loss / len(y)}, {}

    def evaluate(self, weights):
        _, (x, y) = images()
        _, chances = forward(weights, x)
        is_right = chances.argmax(1) == y
        by_class = [is_right[y == label].mean() for label in range(10)]
        by_client = [self.mix(number) @ by_class for number in range(len(self.sizes))]
        return {
            "loss": float(-np.log(chances[np.arange(len(y)), y] + 1e-9).mean()),
            "accuracy": float(np.average(by_client, weights=self.sizes)),
            "worst": float(min(by_client)),
        }


class OneLarge(Federation):
    sizes, concentration, careless = (3000, *[120] * 5), 100.0, range(1, 6)


class Hospitals(Federation):
    sizes, concentration = (150, 300, 600, 1000, 1500, 2500), 0.3


class Four(Federation):
    sizes, concentration = (800,) * 4, 0.3


class Thirty(Federation):
    sizes, concentration = (300,) * 30, 100.0


class Hundred(Federation):
    sizes, concentration = (100,) * 100, 0.5
