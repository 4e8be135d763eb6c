"""NaN and infinity among examples: refused before a run, unless the model expects them."""

import numpy as np
import pandas as pd
import pytest

pytest.importorskip("tensorflow")

import keras
from keras import layers

from fluffle import Examples, UserError
from fluffle.worker.engines.tensorflow.dry_run import try_out
from fluffle.worker.tasks.keras.sample_weights import broadcast_weights
from tests.worker.checks.plain_task import changed, made

pytestmark = [pytest.mark.tensorflow, pytest.mark.slow]

NAN = float("nan")
X = np.random.default_rng(0).normal(size=(40, 4)).astype("float32")
Y = np.arange(40) % 2


def spoilt(array, place, value=NAN):
    """A copy with this value at one place."""
    array = np.array(array, np.float32)
    array[place] = value
    return array


def hidden(weight):
    """Returns a model whose hidden layer hides -infinity from the loss, not from the gradient, if
    this weight is positive. If it is negative, the largest numbers overflow, too.
    """

    def model(self):
        start = keras.initializers.Constant(weight)
        between = layers.Dense(3, "relu", kernel_initializer=start)
        return keras.Sequential([keras.Input((4,)), between, layers.Dense(2, activation="softmax")])

    return model


def two_inputs(self):
    age, dose = keras.Input((2,), name="age"), keras.Input((2,), name="dose")
    joined = layers.concatenate([age, dose])
    return keras.Model({"age": age, "dose": dose}, layers.Dense(2, "softmax")(joined))


def measured(self):
    return keras.Sequential([keras.Input((4,)), layers.Dense(1)])


@pytest.mark.parametrize(
    ("dataset", "own", "said"),
    [
        (Examples(spoilt(X, (7, 2)), Y), {}, r"example 7 \(client \d\) has NaN in x, column 2"),
        (
            Examples(spoilt(X, (9, 1), -np.inf), Y),
            {"model": hidden(1.0)},
            r"example 9 \(client \d\) has -infinity in x, column 1",
        ),
        (
            Examples(spoilt(X, (9, 1), -np.inf), Y),
            {"model": hidden(-2.0)},
            r"example 9 \(client \d\) has -infinity in x, column 1",
        ),
        (
            Examples(pd.DataFrame(spoilt(X, (7, 2)), columns=["age", "sex", "dose", "site"]), Y),
            {},
            r"NaN in x, column 'dose'",
        ),
        (
            Examples({"age": X[:, :2], "dose": spoilt(X[:, 2:], (8, 1))}, Y),
            {"model": two_inputs},
            r"example 8 \(client \d\) has NaN in x\['dose'\], column 1",
        ),
        (
            Examples(X, spoilt(X[:, 0], 11)),
            {"model": measured, "loss": "mse"},
            r"example 11 \(client \d\) has NaN in y, so",
        ),
        (Examples(X, spoilt(Y, 11)), {}, r"example 11 \(client \d\) has the label nan"),
    ],
    ids=["input", "behind-relu", "overflow", "frame", "several-inputs", "target", "label"],
)
def test_an_example_that_breaks_training_is_named(dataset, own, said):
    task = made(changed(dataset=lambda self: dataset, **own))
    with pytest.raises(UserError, match=said):
        try_out(task, parts=("dataset",))


def test_what_a_model_fills_in_is_let_through():
    def preprocess(self, x):
        return keras.ops.where(keras.ops.isnan(x), 0.0, x)

    dataset = Examples(spoilt(X, (7, 2)), Y)
    try_out(made(changed(dataset=lambda self: dataset, preprocess=preprocess)), parts=("dataset",))


def test_weights_of_examples_count_for_each_step_that_a_mask_leaves():
    words = keras.Input((7,), dtype="int32")
    known = layers.Embedding(11, 4, mask_zero=True)(words)
    model = keras.Model(words, layers.Dense(3, "softmax")(known))
    x = np.random.default_rng(0).integers(0, 11, size=(24, 7)).astype("int32")
    weights = np.linspace(0.1, 2, 24, dtype=np.float32)
    task = changed(
        model=lambda self: keras.models.clone_model(model),
        dataset=lambda self: Examples(x, x % 3),
        sample_weights=lambda self: weights,
    )
    try_out(made(task), parts=("dataset",))
    model.compile("sgd", "sparse_categorical_crossentropy")
    predicted, of_steps = model(x), np.repeat(weights[:, None], 7, axis=1)
    found = model.compute_loss(x, x % 3, predicted, broadcast_weights(weights, predicted))
    assert float(found) == pytest.approx(float(model.compute_loss(x, x % 3, predicted, of_steps)))


def test_a_loss_that_takes_no_weights_is_refused():
    def loss(y, predicted):
        return keras.ops.mean(predicted) + keras.ops.zeros(3)  # not one value for each example

    task = changed(
        dataset=lambda self: Examples(X, Y), loss=staticmethod(loss), class_weight={0: 1.0, 1: 9.0}
    )
    with pytest.raises(UserError, match="have weights, but the loss cannot use them"):
        try_out(made(task), parts=("dataset",))
