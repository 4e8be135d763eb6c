"""Makes the random streams of a training. Each stream depends only on its purpose and on the
training.

    stream = hash(purpose, run's seed, client, turn, base version)

A stream does not depend on earlier random numbers or on the machine, and is independent of all
other streams. The hash includes the base version for two reasons. A site's turn has the number 1 in
every version. And if the broker delivers a turn again, the turn may be trained from another
version.
"""

import hashlib
from dataclasses import dataclass
from typing import Literal

import numpy as np
from numpy.typing import NDArray

#: The purposes of random numbers. order: the order of examples, and the seeds of layers such as
#: dropout. again: the same as order, but for a second training in the same turn. gradient: the
#: seeds of layers for a gradient over all examples. task: the random numbers of an ``ArrayTask``.
#: global: the seed of a framework's global generator.
#: rounding, noise: the random numbers of steps that change an update before it is sent.
#: patients, gradient_noise, count: DP-SGD's samples, and its noise on their sums and on the count.
Purpose = Literal[
    "order",
    "again",
    "gradient",
    "task",
    "global",
    "rounding",
    "noise",
    "patients",
    "gradient_noise",
    "count",
]


def optimizer_group(purpose: Purpose) -> str:
    """Returns which group of a client's state has the optimizer's values for this purpose."""
    return "optimizer" if purpose == "order" else f"optimizer_{purpose}"


@dataclass(frozen=True, slots=True)
class RandomStreams:
    """Makes the random numbers of one training. Each purpose, such as the order of the examples,
    has its own random numbers.
    """

    #: The run's seed.
    seed: int
    client: str
    turn: int
    #: The version of the model from which the training starts.
    base_version: int

    def seeds(self, purpose: Purpose, count: int) -> NDArray[np.int64]:
        """Returns independent pairs of 32-bit numbers, as an array of shape (count, 2)."""
        return seeds_of(self._key(purpose), count)

    def generator(self, purpose: Purpose) -> np.random.Generator:
        """Returns a NumPy random generator for this purpose. Generators for different purposes are
        independent.
        """
        digest = hashlib.sha256(self._key(purpose).encode()).digest()
        return np.random.default_rng(int.from_bytes(digest[:16]))

    def _key(self, purpose: Purpose) -> str:
        return f"{purpose}:{self.seed}:{self.client}:{self.turn}:{self.base_version}"


def seeds_of(text: str, count: int) -> NDArray[np.int64]:
    """Returns independent pairs of 32-bit numbers, as an array of shape (count, 2)."""
    digest = hashlib.shake_128(text.encode()).digest(8 * count)
    return np.frombuffer(digest, "<i4").astype(np.int64).reshape(count, 2)
