"""The parts of FLamby's benchmark that Fluffle's task heart-lr lacks: the pooled test, the
baselines and the cyclic training.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from fluffle import Examples, Selection
from fluffle.worker.tasks.built_in.keras_tasks import HeartLr, standardised


class Flamby(HeartLr):
    """Like heart-lr, but tested as in FLamby's "Pooled Test": all patients are standardised
    together.

    trains: "each": every hospital trains on its own patients. "pooled": one client has all
    patients, standardised together. "0", "1", …: only the hospital with this number trains.
    """

    def __init__(self, trains: str = "each") -> None:
        self.trains = trains

    def dataset(self) -> Examples:
        data = self.arrays
        if self.trains == "pooled":
            return Examples(_together(data.x_train, data.x_train), data.y_train)
        everybody = super().dataset()
        if self.trains == "each":
            return everybody
        alone = self.owners() == int(self.trains)
        return Examples(everybody.x[alone], everybody.y[alone])

    def test(self) -> Examples:
        data = self.arrays
        return Examples(_together(data.x_test, data.x_train), data.y_test)


def _together(x: Any, known: Any) -> Any:
    return standardised(x, None, known, None)


class Cycle(Selection):
    """Trains one hospital after the other, in a new order in each cycle (Cyclic Weight
    Transfer).
    """

    def __init__(self) -> None:
        self.version = 0

    def observe(self, version: int, counted: Sequence[Any]) -> None:
        self.version = version

    def choose(self, moment: Any, size: int) -> list[str]:
        lap, place = divmod(self.version, moment.clients)
        order = np.random.default_rng([moment.seed, lap]).permutation(moment.clients)
        return [str(order[place])]
