"""Compares runs of Keras models without targets with ``fit``. Usage: python -m … ENGINE FOLDER"""

import sys
from pathlib import Path

import keras
import numpy as np
import pytest

import fluffle as fl

X = np.random.default_rng(0).normal(size=(40, 3)).astype("float32")
#: Each client has one batch, so the order of its examples does not matter.
CLIENTS = {"anna": X[:11], "berta": X[11:30]}
TEST = X[30:]
ONE_ROUND = {
    **{"versions": 1, "epochs": 2, "optimizer": "sgd", "learning_rate": 0.1, "validation": 0},
    **{"strategy": "fedavg", "mode": "cohort", "clock": "virtual", "slots": 1, "progress": False},
}


class Coder(keras.Model):
    def __init__(self, **named):
        super().__init__(**named)
        start = keras.initializers.GlorotUniform(seed=0)
        dense = keras.layers.Dense(3, kernel_initializer=start, kernel_regularizer="l2")
        self.net = keras.Sequential([keras.Input((3,)), dense])


class NoLoss(Coder):
    def call(self, x, training=False):
        return self.net(x)


class AddsLoss(Coder):
    def call(self, x, training=False):
        decoded = self.net(x)
        self.add_loss(keras.ops.mean((decoded - x) ** 2))
        return decoded


class ComputesLoss(NoLoss):
    def compute_loss(self, x, y, y_pred, sample_weight=None, training=True):
        assert y is None
        return keras.ops.mean((y_pred - x) ** 2)


class OwnSteps(Coder):
    def test_step(self, x):
        return {"loss": keras.ops.mean((self.net(x) - x) ** 2)}

    def train_step(self, x):
        import tensorflow as tf

        with tf.GradientTape() as tape:
            result = self.test_step(x)
        weights = self.trainable_weights
        self.optimizer.apply(tape.gradient(result["loss"], weights), weights)
        return result


def federate_with_fit(model, pairs, loss=None):
    """Give the model the weights that ``ONE_ROUND`` must give."""
    is_eager_faster = keras.backend.backend() == "tensorflow"
    model.compile(keras.optimizers.SGD(0.1), loss, run_eagerly=is_eager_faster)
    start = model.get_weights()
    trained = []
    for x, y in pairs:
        model.set_weights(start)
        model.fit(x, y, epochs=2, verbose=0)
        trained.append(model.get_weights())
    sizes = [len(x) for x, _ in pairs]
    model.set_weights([np.average(each, 0, sizes) for each in zip(*trained, strict=True)])


def check_like_fit(model, folder, **keys):
    train = {name: (x.astype("float64"), None) for name, x in CLIENTS.items()}
    run = fl.run(task=fl.keras_task(model, train, TEST), out=folder, **ONE_ROUND | keys)
    federate_with_fit(model, train.values())
    for ours, theirs in zip(run.model.get_weights(), model.get_weights(), strict=True):
        np.testing.assert_allclose(ours, theirs, atol=1e-6)
    penalty = 0.01 * np.sum(model.get_weights()[0] ** 2) if isinstance(model, AddsLoss) else 0
    loss = np.mean((model.net(TEST) - TEST) ** 2) + penalty
    assert run.loss == pytest.approx(float(loss), rel=1e-5)


def check(engine: str, folder: Path) -> None:
    for kind in (AddsLoss, ComputesLoss):
        check_like_fit(kind(), folder / kind.__name__, engine=engine)
    with_loss = AddsLoss()
    with_loss.compile(loss="mse")
    refused = [
        (fl.keras_task(NoLoss, X, TEST), "has no targets, but the model's loss needs them"),
        (fl.keras_task(with_loss, (X, X), TEST), r"test\(\) has no targets"),
        (fl.keras_task(AddsLoss, X, TEST, metrics=["mae"]), "the metrics need them"),
        (fl.keras_task(NoLoss, ({"x": X, "y": X}, None), TEST), "If they contain the targets"),
    ]
    if engine == "jax":
        refused.append((fl.keras_task(OwnSteps, X, TEST), "own train_step: remove training.engine"))
    for task, says in refused:
        with pytest.raises(fl.UserError, match=says):
            fl.run(task=task, engine=engine, clients=2, out=folder / "refused", **ONE_ROUND)


if __name__ == "__main__":
    check(sys.argv[1], Path(sys.argv[2]))
