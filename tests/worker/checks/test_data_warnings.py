"""What a run says of examples that a model can be trained on, though nobody wants that."""

import tracemalloc
from typing import Any

import numpy as np
import pandas as pd
import pytest

pytest.importorskip("tensorflow")

import keras
from keras import layers

from fluffle import Examples, Experiment, Task, UserError
from fluffle.schemas.tables.task_and_partition import PartitionTable, TaskTable
from fluffle.worker.checks.client_data import check_client_data
from fluffle.worker.checks.data_warnings import warn_about_data
from fluffle.worker.data.reader_log import log_lines
from fluffle.worker.engines.tensorflow.dry_run import try_out
from fluffle.worker.tasks.keras.losses import compile_model
from fluffle.worker.tasks.task import examples_of

pytestmark = [pytest.mark.tensorflow, pytest.mark.slow]


@pytest.fixture
def said(said: list[str]) -> list[str]:
    """Without what is still to be said of files that earlier tests have read."""
    log_lines()
    said.clear()
    return said


DRAW = np.random.default_rng(0)
X, NEW = DRAW.normal(size=(2, 60, 4)).astype("float32")
Y = np.arange(60) % 2
#: Pictures with values from 0 to 1.
LAST = np.moveaxis(DRAW.random((60, 3, 8, 8)).astype("float32"), 1, -1)
#: The same numbers at five times.
SERIES = np.repeat(X[:, None], 5, axis=1)
ONE_HOT = np.eye(2)[Y]


def task_of(x: Any, y: Any, test: Any, *own: Any, loss: Any = None) -> Task:
    class Mine(Task):
        def model(self) -> keras.Model:
            given = own or (layers.Dense(2, activation="softmax"),)
            return keras.Sequential([keras.Input(np.shape(x)[1:]), *given])

        def dataset(self) -> Examples:
            return Examples(x, y)

        def test(self) -> Examples:
            return Examples(test, y)

    task = Mine.of(TaskTable(name="x", clients=2), PartitionTable(), 42)
    task.loss = Mine.loss if loss is None else loss
    return task


def last(units: int, activation: str | None = "softmax") -> layers.Layer:
    return layers.Dense(units, activation=activation, name="last")


def of_pictures() -> list[layers.Layer]:
    return [layers.Conv2D(2, 3, name="conv"), layers.Flatten(), last(2)]


def mean_pinball_loss(y: Any, predicted: Any) -> Any:
    """Of three quantiles for one number."""
    error = keras.ops.reshape(y, (-1, 1)) - predicted
    return keras.ops.mean(keras.ops.maximum(error * [0.1, 0.5, 0.9], error * [-0.9, -0.5, -0.1]))


def focal_crossentropy(y: Any, predicted: Any) -> Any:
    """Of logits."""
    return keras.losses.sparse_categorical_crossentropy(y, predicted, from_logits=True)


def accuracy(y: Any, predicted: Any) -> Any:
    """Of class numbers."""
    return keras.ops.equal(keras.ops.reshape(y, (-1,)), keras.ops.argmax(predicted, axis=-1))


@pytest.mark.parametrize(
    ("given", "loss", "says"),
    [
        ((X, Y, NEW), None, ""),
        ((X, Y * 0, NEW), None, "have the same target, so there is nothing to learn"),
        # One's own loss, or a loss of numbers, may need no targets
        ((X, Y * 0, NEW, last(1, None)), "mse", ""),
        ((X, Y, np.roll(X, 2, axis=0)), None, "100% of the examples of test() are also in datas"),
        # The same inputs with other targets are other examples
        ((X, Y, X[::-1]), None, ""),
        ((X, Y, np.concatenate([X[:30], NEW[:30]])), None, "50% of the examples of test()"),
        # In such data, examples are equal by nature
        ((X > 0, Y, NEW > 0), None, ""),
        ((X, Y * 40, NEW, last(1, "sigmoid")), "mse", "targets of dataset() are 0 to 40, but the"),
        ((X, Y, NEW, last(1, "sigmoid")), "mse", ""),
        ((LAST, Y, LAST / 2, *of_pictures()), None, ""),
        (
            (X, Y, NEW, last(2, None), layers.Reshape((2,))),
            None,
            "but the loss takes probabilities",
        ),
        # A layer inside another layer has no input of its own
        (
            (
                LAST[:, None],
                Y,
                LAST[:, None] / 2,
                layers.TimeDistributed(layers.Conv2D(2, 3)),
                layers.Flatten(),
                last(2, None),
                layers.Reshape((2,)),
            ),
            None,
            "but the loss takes probabilities",
        ),
        (
            (LAST, Y, LAST / 2, layers.Rescaling(255.0), layers.Rescaling(1 / 255), *of_pictures()),
            None,
            "",
        ),
        ((X, Y * (1 + 2**-52), NEW, last(1, "sigmoid")), "mse", ""),
        ((X, np.maximum(ONE_HOT, X[:, :2] > 0), NEW), "categorical_crossentropy", "several clas"),
        ((SERIES, SERIES[..., :1], SERIES + 1, last(1, None), layers.Softmax(axis=1)), "mse", ""),
        # The name of one's own loss says nothing
        ((X, X[:, 0], NEW, last(3, None)), mean_pinball_loss, ""),
        ((X, Y, NEW, last(2, None), layers.Reshape((2,))), focal_crossentropy, ""),
    ],
)
def test_doubts_are_said(given: Any, loss: Any, says: str, said: list[str]) -> None:
    # When a task is tried, then at most one doubt is said
    try_out(task := task_of(*given, loss=loss))
    check_client_data(task, Experiment())
    assert len(said) == bool(says), said
    assert says in "".join(said)


LOGITS = keras.losses.BinaryCrossentropy(from_logits=True)


@pytest.mark.parametrize(
    ("y", "units", "loss", "metric", "says"),
    [
        (Y, 2, "sparse_categorical_crossentropy", "sparse_categorical_accuracy", ""),
        (Y, 2, "sparse_categorical_crossentropy", "categorical_accuracy", "takes one-hot labels"),
        (Y, 1, "binary_crossentropy", "sparse_categorical_accuracy", "takes one output for each"),
        (Y, 1, "binary_crossentropy", keras.metrics.Accuracy(), "takes outputs that are classes"),
        (ONE_HOT, 2, "categorical_crossentropy", "binary_accuracy", "takes one output"),
        (Y, 1, LOGITS, "accuracy", "compares outputs with 0.5, but the outputs are logits"),
        (Y, 1, LOGITS, None, ""),
        (Y, 2, "sparse_categorical_crossentropy", accuracy, ""),
    ],
)
def test_an_accuracy_of_the_wrong_kind_is_said(
    y: Any, units: int, loss: Any, metric: Any, says: str, said: list[str]
) -> None:
    activation = None if loss is LOGITS else "sigmoid" if units == 1 else "softmax"
    task = task_of(X, y, NEW, last(units, activation), loss=loss)
    task.metrics = metric if metric is None else (metric,)
    try_out(task)
    assert len(said) == bool(says), said
    assert says in "".join(said)


def test_the_accuracy_of_logits_is_that_of_their_probabilities() -> None:
    # Given a model that gives the logit 0.25 for a probability of 56 %
    model = keras.Sequential(
        [keras.Input((4,)), layers.Dense(1, bias_initializer=keras.initializers.Constant(0.25))]
    )
    compile_model(task_of(X, Y, NEW, loss=LOGITS), model)
    found = model.evaluate(X * 0, np.ones(60), verbose=0, return_dict=True)
    assert found["accuracy"] == 1


def test_a_data_frame_of_test_examples_has_the_columns_of_the_training_examples() -> None:
    # Given frames whose columns stand in another order, and differ in capital letters
    train = pd.DataFrame(X, columns=["t", "T", "p", "v"])
    test = pd.DataFrame(NEW, columns=["T", "p", "v", "t"])
    found = np.asarray(examples_of(task_of(train, Y, test), "test").x)
    assert found.tolist() == NEW[:, [3, 0, 1, 2]].tolist()
    # And a column that the training examples lack is named
    with pytest.raises(UserError, match=r"reindex\(columns=names.*the training columns"):
        examples_of(task_of(train, Y, test.rename(columns={"p": "q"})), "test")


@pytest.mark.parametrize(
    ("y", "of_test", "loss", "says"),
    [
        (Y, Y * 2, None, ["test() has examples with the label 2"]),
        # A rare class may be missing by chance
        ((np.arange(60) == 5) * 1, Y * 2, None, []),
        # Probabilities are no classes
        (LAST[:, 0, 0, 0], LAST[:, 0, 0, 1], "binary_crossentropy", []),
        (LAST[:, 0, 0, 0], Y, "binary_crossentropy", []),
    ],
)
def test_a_class_that_only_test_examples_have_is_said(
    y: Any, of_test: Any, loss: Any, says: list[str], said: list[str]
) -> None:
    task = task_of(X, y, NEW, last(1, "sigmoid") if loss else last(3), loss=loss)
    type(task).test = lambda self: Examples(NEW, of_test)
    try_out(task)
    assert [line.partition(",")[0] for line in said] == says


@pytest.mark.nightly
def test_large_examples_are_not_copied(said: list[str]) -> None:
    # Given pictures that need 400 MB
    many = np.broadcast_to(DRAW.integers(0, 255, (256, 256, 3), np.uint8), (2000, 256, 256, 3))
    task = task_of(many, np.arange(2000) % 2, many, layers.GlobalAveragePooling2D(), last(2))
    model = task.model()
    tracemalloc.start()
    warn_about_data(task, model)
    check_client_data(task, Experiment())
    most = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert most < many.nbytes / 4
    assert said == []


@pytest.mark.parametrize(
    ("name", "method", "says"),
    [
        ("preprocess", lambda self, x: x / 2, ""),
        # A doubt that cannot be looked for is none
        ("preprocess", lambda self, x: keras.ops.reshape(x, (2, 4)), ""),
        ("preprocess", lambda self, x: x - keras.ops.mean(x, axis=0), "returns different values"),
        ("preprocess", lambda self, x: x + keras.random.normal((4,)), "returns different values"),
        ("owners", lambda self: Y, "owners() has no effect. To use it"),
        ("sample_weights", lambda self: Y * 0, "have the weight 0, so there is nothing to learn"),
    ],
)
def test_methods_that_do_not_do_what_is_meant_are_said(
    name: str, method: Any, says: str, said: list[str]
) -> None:
    task = task_of(X, Y, NEW)
    setattr(type(task), name, method)
    try_out(task)
    check_client_data(task, Experiment())
    assert len(said) == bool(says), said
    assert says in "".join(said)


def test_inputs_may_be_divided_before_the_model(said: list[str]) -> None:
    def model(self: Task) -> keras.Model:
        halves = {name: keras.Input((2,), name=name) for name in ("left", "right")}
        return keras.Model(halves, last(2)(layers.Concatenate()([*halves.values()])))

    task = task_of(X, Y, NEW)
    type(task).model = model
    type(task).preprocess = lambda self, x: {"left": x[:, :2], "right": x[:, 2:]}
    try_out(task)
    assert said == []


def test_a_site_without_test_examples_is_told_of_its_own(said: list[str]) -> None:
    # Given a site, whose examples are all of one class, as is usual, but whose outputs are logits
    task = task_of(X, Y * 0, None, last(2, None), layers.Reshape((2,)))
    task.clients = 0
    try_out(task, ("dataset",))
    assert len(said) == 1
    assert "but the loss takes probabilities" in said[0]


def test_test_examples_may_be_scaled_with_the_limits_of_the_training_examples(
    said: list[str],
) -> None:
    # Given an autoencoder for numbers from 0 to 1, whose test examples are a bit outside
    scaled = (X - X.min()) / np.ptp(X)
    wider = NEW / np.ptp(X) * 2
    task = task_of(
        scaled, scaled * (1 + 2**-23), wider, last(4, "sigmoid"), loss="binary_crossentropy"
    )
    type(task).test = lambda self: Examples(wider, wider)
    try_out(task)
    assert said == []
