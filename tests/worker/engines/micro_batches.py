"""Trains Keras models with and without micro batches on the engine in ``argv``, and prints the
largest differences as JSON. A process has only one engine.
"""

import json
import sys
from pathlib import Path

import numpy as np

import fluffle as fl
from fluffle.schemas import Experiment, Plan
from fluffle.worker.engines.registry import make_trainer
from fluffle.worker.engines.runtime import configure
from fluffle.worker.training.interface import Job

RNG = np.random.default_rng(0)
X = RNG.normal(size=(15, 4)).astype(np.float32)
Y = RNG.integers(3, size=15)
#: Texts of 1 to 6 tokens, padded with 0.
TEXTS = RNG.integers(1, 5, size=(15, 6)) * (np.arange(6) < RNG.integers(1, 7, size=(15, 1)))


class Weighted(fl.Task):
    class_weight = {0: 0.2, 2: 5.0}  # noqa: RUF012

    def model(self):
        from keras import Input, Sequential, layers

        hidden = layers.Dense(5, "tanh", kernel_regularizer="l2")
        return Sequential([Input((4,)), hidden, layers.Dense(3, "softmax")])

    def dataset(self):
        return X, Y

    test = dataset


class ByWeight(Weighted):
    @property
    def loss(self):
        import keras

        return keras.losses.SparseCategoricalCrossentropy(reduction="mean_with_sample_weight")


class Summed(Weighted):
    @property
    def loss(self):
        import keras

        return keras.losses.SparseCategoricalCrossentropy(reduction="sum")


class Masked(fl.Task):
    masks = True

    def model(self):
        from keras import Input, Sequential, layers

        words = layers.Embedding(5, 3, mask_zero=self.masks)
        return Sequential([Input((6,), dtype="int32"), words, layers.Dense(5, "softmax")])

    def dataset(self):
        return TEXTS, TEXTS

    test = dataset


class Ignoring(Masked):
    masks = False

    @property
    def loss(self):
        import keras

        return keras.losses.SparseCategoricalCrossentropy(ignore_class=0)


CASES = {
    "class weights, moon": ("Weighted", {"algorithm": "moon"}),
    "a mean by weight, clipping": ("ByWeight", {"optimizer_parameters": {"global_clipnorm": 0.1}}),
    "a mask, fedprox": ("Masked", {"proximal_mu": 1.0}),
    "ignore_class": ("Ignoring", {}),
}


def trained(name: str, training: dict, micro: int | None) -> tuple[np.ndarray, np.ndarray]:
    """Returns the change of all weights, and the metrics. The batches have 8 and 7 examples."""
    keys = {"engine": sys.argv[1], "batch_size": 8, "optimizer": "sgd", "learning_rate": 0.5}
    task = {"name": f"micro_batches.py:{name}", "clients": 1, "validation": 0.0}
    tables = {"task": task, "training": keys | training | {"micro_batch_size": micro}}
    experiment = Experiment.model_validate(tables)
    trainer = make_trainer(Plan.of(experiment, "delta", code=Path(__file__).parent))
    base = trainer.initial()
    result = trainer.train(base, Job("0", 0, state={}))
    change = np.concatenate([(result.tensors[key] - base[key]).ravel() for key in base])
    return change, np.array([*result.metrics.values()])


def main() -> None:
    configure(1, sys.argv[1])
    found: dict[str, object] = {}
    for case, (name, training) in CASES.items():
        whole, in_parts = (trained(name, training, micro) for micro in (None, 3))
        pairs = zip(whole, in_parts, strict=True)
        found[case] = [float(np.abs(a - b).max() / np.abs(a).max()) for a, b in pairs]
    try:
        trained("Summed", {}, 3)
    except fl.UserError as error:
        found["refused"] = str(error)
    print(json.dumps(found))


if __name__ == "__main__":
    main()
