"""Compares a short batch on JAX with Keras's ``fit``. Prints the cases whose batches are padded."""

import numpy as np

from fluffle.worker.engines.runtime import configure

configure(1, "jax")

import keras  # noqa: E402
from keras import layers, ops  # noqa: E402

from fluffle.worker.data.nested_arrays import Examples  # noqa: E402
from fluffle.worker.engines.jax.trainer import JaxTrainer  # noqa: E402
from fluffle.worker.tasks.task import Task  # noqa: E402
from fluffle.worker.training.interface import Job  # noqa: E402
from tests.worker.engines.gpu_tasks import plan_of  # noqa: E402

X = np.random.default_rng(0).normal(size=(26, 4)).astype(np.float32)
Y = (X[:, :1] > 0).astype(np.float32)
Y[3] = 2


class Penalised(layers.Layer):
    def call(self, x):
        self.add_loss(ops.sum(x * x) / 100)
        return x


class CentredInTraining(layers.Layer):
    def call(self, x, training=False):
        return x - ops.mean(x, 0) if training else x


def ranking(y, predicted):
    return ops.logsumexp(predicted) - (predicted * y)[:, 0]


def weighs_rare_target(y, predicted):
    """Only one example has the target 2."""
    return ops.square(y - predicted)[:, 0] * (1 + (y[:, 0] == 2) * ops.mean(predicted))


class Gated(layers.Layer):
    def build(self, shape):
        self.gate = self.add_weight((), "zeros")

    def call(self, x):
        return x + self.gate * ops.mean(x, 0) / 100


def by_size(y, predicted):
    return ops.square(y - predicted)[:, 0] * 10 / ops.shape(y)[0]


#: The loss, and a function that returns a layer.
CASES = {
    "plain": ("mse", lambda: layers.Dense(3, kernel_regularizer="l2")),
    "an own layer for each example": ("binary_crossentropy", lambda: layers.Lambda(ops.sin)),
    "a rare target": (weighs_rare_target, layers.Identity),
    "a mean behind a gate": ("mse", Gated),
    "Dice": (keras.losses.Dice(), layers.Identity),
    "ranking": (ranking, layers.Identity),
    "the batch's size": (by_size, layers.Identity),
    "a sum": (keras.losses.MeanSquaredError(reduction="sum"), layers.Identity),
    "an added loss": ("mse", Penalised),
    "activities": ("mse", lambda: layers.Dense(3, activity_regularizer="l2")),
    "a mean over the batch": ("mse", CentredInTraining),
}


def is_padded(loss, layer):
    class Rows(Task):
        def model(self):
            last = layers.Dense(1, "sigmoid", kernel_initializer="zeros")
            model = keras.Sequential([keras.Input((4,)), layers.Dense(3), layer(), last])
            model.compile(keras.optimizers.SGD(0.1), loss)
            return model

        def dataset(self):
            return Examples(X, Y)

        def test(self):
            return Examples(np.tile(X, (10, 1)), np.tile(Y, (10, 1)))

    training = {"engine": "jax", "optimizer": "sgd", "learning_rate": 0.1, "epochs": 3}
    trainer = JaxTrainer(plan_of(Rows, {"training": training}))
    base, job = trainer.initial(), Job("0", 1)
    model = trainer.task.model()
    model.set_weights([*base.values()])
    own = trainer.task.client_indices("0")
    model.fit(X[own], Y[own], batch_size=16, epochs=3, verbose=0)
    trained = trainer.train(base, job).tensors.values()
    for ours, theirs in zip(trained, model.get_weights(), strict=True):
        np.testing.assert_allclose(ours, theirs, atol=1e-6)
    # The last batch of an evaluation is short, too.
    tested = model.evaluate(*trainer.task.test(), batch_size=250, verbose=0, return_dict=True)
    measured, _ = trainer.evaluate(dict(zip(base, trained, strict=True)))
    np.testing.assert_allclose(measured["loss"], tested["loss"], 1e-5)
    return trainer.shape(job).masked


if __name__ == "__main__":
    print(*(name for name, case in CASES.items() if is_padded(*case)), sep="\n")
