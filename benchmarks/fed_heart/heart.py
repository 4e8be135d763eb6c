"""The parts of FLamby's benchmark that Fluffle's task heart-lr lacks: the pooled test, UCI's raw
files and the cyclic training.
"""

from collections.abc import Sequence
from functools import cached_property
from typing import Any

import numpy as np
import pandas as pd

import fluffle as fl
from fluffle.worker.datasets.fed_heart import training_mask
from fluffle.worker.tasks.built_in.keras_tasks import HeartLr, standardised

#: FLamby leaves out the next three columns, because they are mostly empty.
FEATURES = ["age", "sex", "cp", "trestbps", "chol", "fbs", "restecg", "thalach", "exang", "oldpeak"]
NAMES = [*FEATURES, "slope", "ca", "thal", "num"]


class Flamby(HeartLr):
    """Like heart-lr, but tested as in FLamby's "Pooled Test": all patients are standardised
    together.
    """

    def test(self) -> fl.Examples:
        data = self.arrays
        return fl.Examples(standardised(data.x_test, None, data.x_train, None), data.y_test)


class RawFiles(fl.Task):
    """FLamby's patients and split, from UCI's four files, with one encoding for all hospitals."""

    loss = "binary_crossentropy"

    @cached_property
    def parts(self) -> tuple[fl.ClientData, fl.ClientData]:
        raw = fl.read_csv(
            self.data_dir,
            files="processed.*.data",
            names=NAMES,
            features=FEATURES,
            target="num",
            drop_rows_with=["?"],
        )
        rows = pd.DataFrame(raw.x, columns=FEATURES).assign(ill=raw.y > 0, hospital=raw.owners)
        is_training = rows.groupby("hospital").ill.transform(training_mask)
        train = fl.read_frame(
            rows[is_training],
            target="ill",
            client="hospital",
            categories=["cp", "restecg"],
            standardize=True,
        )
        return train, fl.read_frame(rows[~is_training], target="ill", like=train)

    def dataset(self) -> fl.Examples:
        return self.parts[0].examples

    def owners(self) -> Any:
        return self.parts[0].owners

    def test(self) -> fl.Examples:
        return self.parts[1].examples

    def model(self) -> Any:
        import keras

        inputs = len(self.parts[0].columns)
        # As a linear layer of PyTorch begins.
        first = [keras.initializers.RandomUniform(-(inputs**-0.5), inputs**-0.5) for _ in range(2)]
        layer = keras.layers.Dense(
            1, "sigmoid", kernel_initializer=first[0], bias_initializer=first[1]
        )
        return keras.Sequential([keras.Input((inputs,)), layer])


class Cycle(fl.Selection):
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
