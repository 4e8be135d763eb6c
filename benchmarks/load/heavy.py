"""A NumPy model of any size, whose training needs almost no computing."""

import numpy as np

from fluffle import ArrayTask

TENSORS = 25
#: Each client changes one of this many values, so that no delta makes another needless.
SPACING = 64


class Heavy(ArrayTask):
    """The names of its clients end with their numbers."""

    def __init__(self, mb: int = 250) -> None:
        self.values = mb * 10**6 // 4 // TENSORS

    def weights(self):  # type: ignore[no-untyped-def]
        return {f"w{i}": np.ones(self.values, np.float32) for i in range(TENSORS)}

    def train(self, weights, client, rng, state):  # type: ignore[no-untyped-def]
        number = int(client.removeprefix("site-"))
        for array in weights.values():
            array[number::SPACING] += 0.01
        return weights, 100, {}, None

    def evaluate(self, weights):  # type: ignore[no-untyped-def]
        return {}
