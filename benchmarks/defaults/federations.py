"""Draws federations from a seed. Their clients train a small network on Fashion-MNIST."""

from dataclasses import dataclass, replace
from functools import cached_property

import numpy as np
from hospitals import images

from fluffle.schemas import Experiment, Tensors, transforms
from fluffle.schemas.tensors import spec

KEY = "trainable/0"
PIXELS, HIDDEN, CLASSES, BATCH = 49, 16, 10, 50
_ENDS = np.cumsum([PIXELS * HIDDEN, HIDDEN, HIDDEN * CLASSES, CLASSES]).tolist()
#: The examples of a federation, unless its clients would then have fewer than ten.
EXAMPLES = 3000
CLIP_NORM = 2.0
#: A client's trainings take unequally long: the deviation of their durations' logarithm.
JITTER = 0.1
EVENTS = ("none", "none", "away", "late", "gone", "broken")
COMPRESSIONS = {
    "top 2 %": {"kind": "top_k", "share": 0.02},
    "top 10 %": {"kind": "top_k", "share": 0.1},
    "random 10 %, no memory": {"kind": "random_k", "share": 0.1, "error_feedback": False},
    "2 bits": {"kind": "quantise", "bits": 2},
    "4 bits": {"kind": "quantise", "bits": 4},
}


@dataclass(frozen=True)
class Federation:
    seed: int
    #: For each client: its examples, the shares of its classes, and the seconds of a training.
    sizes: np.ndarray
    mixes: np.ndarray
    seconds: np.ndarray
    speeds: str
    concentration: float
    optimizer: str
    epochs: int
    #: What happens to the largest client: it is away for a fifth of the run, joins after a fifth,
    #: or is gone after half. Or the smallest client is broken: its updates are far too long.
    event: str
    compression: str | None = None
    #: Above 0, the clients train with DP-SGD.
    noise_multiplier: float = 0.0
    #: This many of the smallest clients send the opposite of their delta.
    hostile: int = 0

    @classmethod
    def draw(cls, seed: int) -> Federation:
        rng = np.random.default_rng(seed)
        clients = round(3 * (500 / 3) ** (rng.random() ** 1.5))
        shares = np.sort(rng.lognormal(0, rng.choice([0, 0.7, 1.5]), clients))
        sizes = np.maximum(10, EXAMPLES * shares / shares.sum()).astype(int)
        concentration = float(rng.choice([0.25, 1, 100]))
        mixes = rng.dirichlet([concentration] * CLASSES, clients)
        durations = {
            "equal": np.ones(clients),
            "by size": 0.2 + sizes / sizes.mean(),
            "stragglers": rng.lognormal(0, 1, clients),
        }
        speeds = str(rng.choice(list(durations)))
        seconds = durations[speeds] * rng.choice([1, 3600])
        optimizer = str(rng.choice(["SGD", "Adam"]))
        epochs = int(rng.choice([1, 3]))
        event = str(rng.choice(EVENTS))
        return cls(seed, sizes, mixes, seconds, speeds, concentration, optimizer, epochs, event)

    def compressed(self) -> Federation:
        """Returns the same federation with one of the ``COMPRESSIONS``."""
        return replace(self, compression=list(COMPRESSIONS)[self.seed % len(COMPRESSIONS)])

    def __str__(self) -> str:
        return (
            f"seed {self.seed}: {len(self.sizes)} clients, largest "
            f"{self.sizes[-1] / self.sizes.sum():.0%}, alpha {self.concentration:g}, "
            f"{self.speeds} up to {self.seconds.max():.0f} s, {self.epochs} × {self.optimizer}, "
            f"{self.event}"
        )

    def durations(self, rng: np.random.Generator) -> np.ndarray:
        """Returns the seconds of each client's next training."""
        return self.seconds * rng.lognormal(0, JITTER, len(self.seconds))

    @cached_property
    def round_s(self) -> float:
        """The mean time of a round that waits for all clients."""
        rng = np.random.default_rng([self.seed, 6])
        return float(np.mean([self.durations(rng).max() for _ in range(100)]))

    def rows(self) -> list[np.ndarray]:
        """Returns the training examples of each client."""
        (_, y), _ = images()
        rng = np.random.default_rng([self.seed, 1])
        by_class = [np.flatnonzero(y == label) for label in range(CLASSES)]
        return [
            np.concatenate(list(map(rng.choice, by_class, rng.multinomial(size, mix), strict=True)))
            for size, mix in zip(self.sizes, self.mixes, strict=True)
        ]

    def first_weights(self) -> np.ndarray:
        return np.random.default_rng(self.seed).normal(0, 0.15, _ENDS[-1]).astype(np.float32)

    def trained(self, weights: np.ndarray, rows: np.ndarray, rng) -> np.ndarray:
        return self.training(weights, rows, rng)[0]

    def training(self, weights: np.ndarray, rows: np.ndarray, rng) -> tuple[np.ndarray, dict]:
        """Returns the trained weights, and the metrics. As with Fluffle's engines, they are those
        of the last epoch, and DP-SGD has none.
        """
        (x, y), _ = images()
        orders = (rng.permutation(rows) for _ in range(self.epochs))
        count = -(-len(rows) // BATCH)
        batches = (order[number::count] for order in orders for number in range(count))
        mean = square = 0.0
        losses = []
        for step, batch in enumerate(batches, 1):
            gradient, loss = self._gradient(weights, x[batch], y[batch], rng)
            losses.append(loss)
            if self.optimizer == "SGD":
                weights = weights - 0.2 * gradient
            else:
                mean = 0.9 * mean + 0.1 * gradient
                square = 0.999 * square + 0.001 * gradient * gradient
                rate = 0.01 * (1 - 0.999**step) ** 0.5 / (1 - 0.9**step)
                weights = weights - rate * mean / (np.sqrt(square) + 1e-7)
        return weights, {} if self.noise_multiplier else {"loss": sum(losses[-count:]) / count}

    def _gradient(self, weights, x, y, rng) -> tuple[np.ndarray, float]:
        if not self.noise_multiplier:
            return _gradient(weights, x, y)
        noise = self.noise_multiplier * CLIP_NORM * rng.standard_normal(weights.size, np.float32)
        gradient, loss = _gradient(weights, x, y, CLIP_NORM)
        return gradient + noise / len(y), loss

    def accuracy(self, weights: np.ndarray) -> float:
        """Returns the test accuracy, with the classes' shares of all clients together."""
        _, (x, y) = images()
        _, logits = _forward(weights, x)
        by_class = np.bincount(y, logits.argmax(1) == y) / np.bincount(y)
        return float(np.average(self.mixes @ by_class, weights=self.sizes))


class Compressor:
    """Makes the updates that one run's clients send, and keeps what each has not sent yet."""

    def __init__(self, federation: Federation) -> None:
        name = federation.compression
        self.tables = {"update": [COMPRESSIONS[name]]} if name else {}
        self.steps = Experiment.model_validate(self.tables).update_steps
        rng = np.random.default_rng([federation.seed, 3])
        self.draws = transforms.Draws(rng, rng)
        self.kept: dict[int, Tensors] = {}
        self.hostile = federation.hostile

    def sent(self, client: int, delta: np.ndarray) -> Tensors:
        delta = -delta if client < self.hostile else delta
        kept = self.kept.get(client, {})
        sent, self.kept[client] = transforms.apply(self.steps, {KEY: delta}, self.draws, kept)
        return sent

    def received(self, client: int, base: np.ndarray, trained: np.ndarray) -> np.ndarray:
        """Returns the trained weights as an aggregator sees them."""
        if not self.steps and client >= self.hostile:
            return trained
        sent = self.sent(client, trained - base)
        return base + transforms.restore(self.steps, sent, spec({KEY: base}))[KEY]


def _squares(rows):
    return np.square(rows).sum(1, keepdims=True)


def _layers(weights):
    a, b, c, _ = _ENDS
    return (
        weights[:a].reshape(PIXELS, -1),
        weights[a:b],
        weights[b:c].reshape(HIDDEN, -1),
        weights[c:],
    )


def _forward(weights, x):
    w1, b1, w2, b2 = _layers(weights)
    hidden = np.maximum(x @ w1 + b1, 0)
    return hidden, hidden @ w2 + b2


def _gradient(weights, x, y, clip_norm=None):
    hidden, logits = _forward(weights, x)
    errors = np.exp(logits - logits.max(1, keepdims=True))
    errors /= errors.sum(1, keepdims=True)
    right = np.arange(len(y)), y
    loss = -float(np.log(errors[right] + 1e-12).sum()) / len(y)
    errors[right] -= 1
    errors /= len(y)
    back = errors @ _layers(weights)[2].T * (hidden > 0)
    if clip_norm:
        squares = _squares(back) * (1 + _squares(x)) + _squares(errors) * (1 + _squares(hidden))
        factors = clip_norm / np.maximum(clip_norm, len(y) * np.sqrt(squares))
        back, errors = factors * back, factors * errors
    parts = x.T @ back, back.sum(0), hidden.T @ errors, errors.sum(0)
    return np.concatenate(parts, axis=None), loss
