"""Losses and metrics are Keras's own: regression, several labels, text; and mistakes in them."""

import re
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

from fluffle.plugins.user_code import register_local_class
from fluffle.schemas import Experiment, Plan, UserError
from fluffle.schemas.tables.task_and_partition import PartitionTable
from fluffle.worker.data.nested_arrays import Examples
from fluffle.worker.engines.runtime import configure
from fluffle.worker.tasks.keras.losses import compile_model
from fluffle.worker.tasks.task import Task
from fluffle.worker.training.interface import Job

configure(2)

import keras  # noqa: E402
import tensorflow as tf  # noqa: E402
from keras import layers  # noqa: E402

from fluffle.worker.engines.tensorflow.dry_run import try_out  # noqa: E402
from fluffle.worker.engines.tensorflow.trainer import TensorFlowTrainer  # noqa: E402

pytestmark = [pytest.mark.tensorflow, pytest.mark.slow]

LINES = ("the sun is warm", "a warm and sunny day", "rain and a cold wind", "the wind is cold")


class Prices(Task):
    """Regression: one number."""

    loss = "mse"
    metrics = ("mean_absolute_error",)

    def model(self) -> keras.Model:
        return keras.Sequential([keras.Input((3,)), layers.Dense(1)])

    def dataset(self) -> Examples:
        x = np.random.default_rng(0).normal(size=(400, 3)).astype(np.float32)
        return Examples(x, (x @ [1, -2, 3] + 5).astype(np.float32))

    def test(self) -> Examples:
        return self.dataset()


class Symptoms(Prices):
    """Several labels for each example."""

    loss = keras.losses.BinaryCrossentropy(from_logits=True)
    metrics = (
        keras.metrics.BinaryAccuracy(threshold=0.0),
        keras.metrics.AUC(multi_label=True, from_logits=True, name="auc"),
    )

    def model(self) -> keras.Model:
        return keras.Sequential([keras.Input((3,)), layers.Dense(3)])

    def dataset(self) -> Examples:
        x = super().dataset().x
        return Examples(x, (x > 0).astype(np.uint8))


class Text(Prices):
    """Bytes of sentences of any length, embedded; an accuracy that nobody has asked for."""

    loss = "sparse_categorical_crossentropy"
    metrics = None

    def model(self) -> keras.Model:
        return keras.Sequential(
            [
                keras.Input((None,), dtype="int32"),
                layers.Embedding(256, 8, mask_zero=True),
                layers.GRU(16),
                layers.Dense(2, activation="softmax"),
            ]
        )

    def dataset(self) -> Examples:
        rows = [np.frombuffer(line.ljust(24, "\0").encode(), np.uint8) for line in LINES]
        return Examples(np.array(rows * 20), np.array([0, 0, 1, 1] * 20, np.uint8))

    def preprocess(self, x: Any) -> Any:
        return tf.cast(x, tf.int32)


def plan(task: type[Task]) -> Plan:
    tables = {
        "task": {"name": register_local_class(task), "clients": 1},
        "training": {"epochs": 12, "batch_size": 16, "learning_rate": 0.03},
    }
    return Plan.of(Experiment.model_validate(tables), "delta")


@pytest.mark.parametrize(
    ("task", "good"),
    [
        (Prices, lambda metrics: metrics["mean_absolute_error"] < 0.5),
        (Symptoms, lambda metrics: metrics["auc"] > 0.98 and metrics["accuracy"] > 0.95),
        (Text, lambda metrics: metrics["accuracy"] > 0.95),
    ],
)
def test_it_learns_and_is_measured_by_its_own_metrics(
    task: type[Task], good: Callable[[dict[str, float]], bool]
) -> None:
    trainer = TensorFlowTrainer(plan(task))
    initial = trainer.initial()
    trained = trainer.train(initial, Job("0", 0))
    before, _ = trainer.evaluate(initial)
    after, _ = trainer.evaluate(trained.tensors)
    assert after["loss"] < before["loss"] / 2
    assert good(after), after
    # And what a client says of its training goes by the same names
    assert {*trained.metrics, *(f"validation_{name}" for name in trained.metrics)} == set(after)


@pytest.mark.parametrize(
    ("metrics", "names"),
    [
        (None, {"loss"}),
        ((), {"loss"}),
        ("mae", {"loss", "mae"}),
        ((keras.metrics.RootMeanSquaredError(),), {"loss", "root_mean_squared_error"}),
        ((lambda y, predicted: tf.abs(y - predicted[:, 0]),), {"loss", "lambda"}),
    ],
)
def test_a_regression_has_no_accuracy(metrics: Any, names: set[str]) -> None:
    task = type(f"Measured by {names}", (Prices,), {"metrics": metrics})
    trainer = TensorFlowTrainer(plan(task))
    measured = trainer.evaluate(trainer.initial())[0]
    assert set(measured) == names | {f"validation_{name}" for name in names}


def changed(**attributes: Any) -> Task:
    task = type("Changed", (Prices,), attributes)
    return task(1, PartitionTable(), 42)


@pytest.mark.parametrize(
    ("attributes", "says"),
    [
        ({"loss": "mean_squared_eror"}, "no loss 'mean_squared_eror': did you mean 'mean_squared"),
        ({"loss": "whatever"}, "Keras has no loss 'whatever': https://keras.io/api"),
        ({"metrics": ("acuracy",)}, "Keras has no metric 'acuracy': did you mean 'accuracy'?"),
        ({"metrics": "mean_absolut_error"}, "did you mean 'mean_absolute_error'?"),
        ({"model": lambda self: None}, "model() returned nothing. Return a keras.Model"),
        (
            {"model": lambda self: keras.Sequential([layers.Conv2D(1, 3)])},
            "the model has no weights",
        ),
        (
            {"dataset": lambda self: ([1], [2], [3])},
            "dataset() returned a tuple of 3. Return",
        ),
        ({"test": lambda self: Examples(np.ones((4, 3)), np.ones(5))}, "test(): 4 examples in x"),
        (
            {"test": lambda self: Examples(np.ones((0, 3)), np.ones(0))},
            "test() returned no examples",
        ),
        (
            {
                "loss": "categorical_crossentropy",
                "model": lambda self: keras.Sequential([keras.Input((3,)), layers.Dense(4)]),
            },
            "the model returns float32[4] and y has float32[]: Arguments `target` and",
        ),
    ],
)
def test_a_mistake_is_named_before_a_run_begins(attributes: dict[str, Any], says: str) -> None:
    with pytest.raises(UserError, match=re.escape(says)):
        try_out(changed(**attributes))


def test_what_is_right_goes_through() -> None:
    for task in (Prices, Symptoms, Text):
        try_out(task(1, PartitionTable(), 42))


def squared(y, predicted):
    return keras.ops.square(keras.ops.reshape(y, (-1,)) - keras.ops.reshape(predicted, (-1,)))


@pytest.mark.parametrize(
    ("loss", "name"),
    [
        (squared, "mse"),
        (keras.losses.huber, "huber"),  # its third parameter would take the predictions
        (lambda self, y, predicted: squared(y, predicted), "mse"),
        (lambda task, y, predicted: squared(y, predicted), "mse"),
    ],
)
def test_a_function_in_the_class_is_a_loss_or_metric_with_or_without_self(loss, name):
    found = []
    for given in (loss, name):
        trainer = TensorFlowTrainer(
            plan(type("Function", (Prices,), {"loss": given, "metrics": squared}))
        )
        found.append(trainer.evaluate(trainer.initial())[0])
    assert found[0] == pytest.approx(found[1], rel=1e-5)
    assert found[0]["squared"] > 0


@pytest.mark.parametrize("by_name", [True, False])
def test_an_output_without_a_loss_needs_no_target(by_name):
    def model(self):
        inputs = keras.Input((3,))
        features = layers.Dense(4)(inputs)
        price = layers.Dense(1)(features)
        outputs = {"price": price, "features": features} if by_name else [features, price]
        return keras.Model(inputs, outputs)

    def dataset(self):
        x, y = Prices.dataset(self)
        return Examples(x, {"price": y} if by_name else y)

    loss = {"price": "mse"} if by_name else [None, "mse"]
    task = type(
        "Two", (Prices,), {"loss": loss, "metrics": None, "model": model, "dataset": dataset}
    )
    try_out(task(1, PartitionTable(), 42))
    trainer = TensorFlowTrainer(plan(task))
    trained = trainer.train(trainer.initial(), Job("0", 0)).tensors
    # Then the loss is that of the output that has one
    x, y = Prices.dataset(None)
    kernel, bias, last_kernel, last_bias = trained.values()
    expected = np.mean((((x @ kernel + bias) @ last_kernel + last_bias)[:, 0] - y) ** 2)
    assert trainer.evaluate(trained)[0]["loss"] == pytest.approx(expected, rel=1e-3, abs=1e-5)
    assert expected < np.var(y) / 2


def accuracy_of(y: Any, outputs: Any, loss: Any, metrics: Any = None) -> float:
    """The accuracy of a model that returns its inputs, which are these outputs."""
    examples = Examples(np.array(outputs, np.float32), np.array(y, np.float32))
    members = {
        "loss": loss,
        "metrics": metrics,
        "model": lambda self: keras.Sequential(
            [keras.Input((3,)), layers.Dense(3, kernel_initializer="identity")]
        ),
        "dataset": lambda self: examples,
    }
    task = changed(**members)
    model = task.model()
    compile_model(task, model)
    return float(model.evaluate(*examples, verbose=0, return_dict=True)["accuracy"])


@pytest.mark.parametrize("metrics", [None, ["accuracy"]])
def test_the_accuracy_of_several_labels_counts_each_label(metrics: Any) -> None:
    y = [[1, 1, 0], [0, 0, 0]]
    probabilities = [[0.6, 0.9, 0.1], [0.1, 0.2, 0.7]]
    assert accuracy_of(y, probabilities, "binary_crossentropy", metrics) == pytest.approx(5 / 6)
    of_logits = keras.losses.BinaryCrossentropy(from_logits=True)
    assert accuracy_of(y, [[0.2, 3, -1], [-1, -2, -0.1]], of_logits, metrics) == 1


def test_one_hot_labels_with_a_binary_loss_count_each_example() -> None:
    y = [[1, 0, 0], [0, 1, 0]]
    assert accuracy_of(y, [[0.4, 0.1, 0.1], [0.4, 0.1, 0.1]], "binary_crossentropy") == 0.5
