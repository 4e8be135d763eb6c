"""What holds for one output, one list of metrics or the script's own model holds for each."""

import os
import subprocess
import sys
from typing import Any

import numpy as np
import pytest

pytest.importorskip("tensorflow")

import keras
from keras import layers, ops

import fluffle as fl
from fluffle.config.python_arguments import resolve
from fluffle.executors.pickling import pack, unpack
from fluffle.schemas import Plan
from fluffle.worker.engines.dry_run import check
from fluffle.worker.engines.registry import make_trainer
from fluffle.worker.tasks.pickling import reducer_for
from fluffle.worker.training.interface import Job
from tests.worker.checks.plain_task import made

pytestmark = [pytest.mark.tensorflow, pytest.mark.slow]

X = np.random.default_rng(0).normal(size=(40, 3)).astype("float32")
Y = (X[:, :1] > 0).astype("float32")
BINARY = "binary_crossentropy"
ENGINE = keras.config.backend()


def trainer_of(task: type) -> Any:
    keys = {"clients": 1, "validation": 0.0, "batch_size": 40, "epochs": 3, "engine": ENGINE}
    experiment = resolve(
        {}, {"task": task, "optimizer": "sgd", "learning_rate": 0.1, **keys}
    ).experiment
    check(experiment)
    return make_trainer(Plan.of(experiment, "delta"))


def trained(task: type) -> list[Any]:
    trainer = trainer_of(task)
    return [*trainer.train(trainer.initial(), Job("0", 1)).tensors.values()]


def one_output() -> Any:
    last = layers.Dense(1, "sigmoid", kernel_initializer="ones")
    model = keras.Sequential([keras.Input((3,)), last])
    model.compile(loss=BINARY)
    return model


def two_outputs(pack: Any, loss: Any, activation: Any = "sigmoid") -> Any:
    x = keras.Input((3,))
    stay, death = layers.Dense(1, name="stay"), layers.Dense(1, activation, name="death")
    model = keras.Model(x, pack(stay=stay(x), death=death(x)))
    model.compile(loss=loss)
    return model


def listed(**parts: Any) -> list[Any]:
    return [*parts.values()]


class Subclassed(keras.Model):
    def __init__(self) -> None:
        super().__init__()
        self.dense = layers.Dense(1, "sigmoid")
        self.compile(loss=["mse", BINARY])

    def call(self, x: Any) -> Any:
        return x[:, :1], self.dense(x)


BY_NAME = {"stay": "mse", "death": BINARY}
FORMS = {
    "lists": (lambda: two_outputs(listed, ["mse", BINARY]), listed),
    "names": (lambda: two_outputs(listed, BY_NAME), dict),
    "dicts": (lambda: two_outputs(dict, BY_NAME), dict),
    "a subclass": (Subclassed, listed),
}


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("part", ["train", "validation"])
def test_the_labels_of_a_second_output_are_checked(form: str, part: str) -> None:
    model, pack = FORMS[form]
    right, wrong = ((X, pack(stay=9 * Y, death=death)) for death in (Y, Y + 1))
    with pytest.raises(fl.UserError, match=r"for the output .*takes labels from 0 to 1"):
        trainer_of(fl.keras_task(model, **{"train": right, "test": right, part: wrong}))


def test_the_activation_of_a_second_output_is_checked(said: list[str]) -> None:
    data = X, [Y, Y]
    trainer_of(fl.keras_task(two_outputs(listed, BY_NAME, None), data, data))
    assert any("death, has no activation, but the loss takes probabilities" in one for one in said)


def test_the_tokens_of_a_second_input_are_checked() -> None:
    numbers, ward = keras.Input((3,), name="numbers"), keras.Input((), dtype="int32", name="ward")
    joined = layers.Concatenate()([numbers, layers.Embedding(4, 2)(ward)])
    model = keras.Model([numbers, ward], layers.Dense(2, "softmax")(joined))
    data = {"ward": np.arange(40) % 5, "numbers": X}, Y
    with pytest.raises(fl.UserError, match="has the number 4, but the layer"):
        trainer_of(fl.keras_task(model, data, data))


@pytest.mark.nightly
@pytest.mark.parametrize("outputs", [1, 2])
def test_weighted_metrics_are_reported_beside_the_others(outputs: int) -> None:
    model = one_output() if outputs == 1 else two_outputs(listed, BY_NAME)
    metrics: Any = ["accuracy"], ["accuracy", keras.metrics.AUC(name="area")]
    if outputs == 2:
        metrics = {"stay": "mae"}, {"death": metrics[1]}
    model.compile(loss=model.loss, metrics=metrics[0], weighted_metrics=metrics[1])
    data = X, Y if outputs == 1 else [Y, Y]
    trainer = trainer_of(fl.keras_task(model, data, data))
    expected = model.evaluate(*data, batch_size=40, verbose=0, return_dict=True)
    assert trainer.evaluate(trainer.initial())[0] == pytest.approx(expected, rel=1e-4)


def penalised(model: Any, held: Any) -> Any:
    def loss(y: Any, predicted: Any) -> Any:
        return keras.losses.binary_crossentropy(y, predicted) + ops.sum(ops.abs(held.weights[0]))

    model.compile(keras.optimizers.SGD(0.1), loss)
    return model


@pytest.mark.parametrize("is_sent", [False, True])
@pytest.mark.parametrize("holds", [lambda model: model, lambda model: model.layers[0]])
def test_a_penalty_on_the_scripts_model_acts_as_in_fit(holds: Any, is_sent: bool) -> None:
    model = one_output()
    task = fl.keras_task(penalised(model, holds(model)), (X, Y), (X, Y))
    there = unpack(memoryview(b"".join(pack(model, reducer_for(made(task))))))
    ours = trained(fl.keras_task(there, (X, Y), (X, Y)) if is_sent else task)
    model.fit(X, Y, batch_size=40, epochs=3, verbose=0)
    np.testing.assert_allclose(ours[0], model.get_weights()[0], rtol=1e-5)


class Waves(layers.Layer):
    def __init__(self, **settings: Any) -> None:
        super().__init__(**settings)
        self.frequencies = ops.array(np.random.default_rng().normal(size=(3, 3)), "float32")
        self.height = 1.0

    def call(self, x: Any) -> Any:
        return self.height * ops.sin(x @ self.frequencies)


@pytest.mark.parametrize("is_sent", [False, True])
def test_what_no_configuration_has_acts_as_in_fit(is_sent: bool) -> None:
    def distance(y: Any, predicted: Any) -> Any:
        return ops.abs(y - predicted)

    waves, first, last = Waves(), layers.Dense(3), layers.Dense(1)
    model = keras.Sequential([keras.Input((3,)), waves, first, last])
    waves.height = 0.5
    first.kernel_regularizer = keras.regularizers.L2(0.5)  # too late, so fit ignores it
    last.kernel.regularizer = lambda kernel: ops.sum(ops.square(first.kernel @ kernel))
    last.kernel.constraint = keras.constraints.NonNeg()
    metric = keras.metrics.MeanMetricWrapper(distance, name="distance")
    model.compile(keras.optimizers.SGD(0.1), "mse", metrics=[metric])
    task = fl.keras_task(model, (X, Y), (X, Y))
    if is_sent:
        there = unpack(memoryview(b"".join(pack(model, reducer_for(made(task))))))
        task = fl.keras_task(there, (X, Y), (X, Y))
    trainer = trainer_of(task)
    expected = model.evaluate(X, Y, batch_size=40, verbose=0, return_dict=True)
    assert trainer.evaluate(trainer.initial())[0] == pytest.approx(expected, rel=1e-4)
    ours = trainer.train(trainer.initial(), Job("0", 1)).tensors
    model.fit(X, Y, batch_size=40, epochs=3, verbose=0)
    for own, plain in zip(ours.values(), model.get_weights(), strict=True):
        np.testing.assert_allclose(own, plain, atol=1e-5)


class Block(layers.Layer):
    """Like many layers in Keras's guides, it takes no name."""

    def __init__(self, units: int) -> None:
        super().__init__()
        self.first, self.second = layers.Dense(units, "tanh"), layers.Dense(units)

    def call(self, x: Any) -> Any:
        return self.second(self.first(x))


@pytest.mark.filterwarnings("error::UserWarning")
def test_a_layer_that_keras_cannot_load_reaches_another_process_as_it_is() -> None:
    wide, narrow = Block(5), Block(1)
    model = keras.Sequential([keras.Input((3,)), wide, narrow])
    wide.first.trainable = False
    model.compile(keras.optimizers.SGD(0.1), "mse")
    task = fl.keras_task(model, (X, Y), (X, Y))
    there = unpack(memoryview(b"".join(pack(model, reducer_for(made(task))))))
    assert [layer.name for layer in there.layers] == [wide.name, narrow.name]
    for one in (model, there):
        one.fit(X, Y, batch_size=40, epochs=3, shuffle=False, verbose=0)
    np.testing.assert_equal(there.get_weights(), model.get_weights())


class Lasso(keras.Loss):
    def __init__(self, model: Any) -> None:
        super().__init__()
        self.model = model

    def call(self, y: Any, predicted: Any) -> Any:
        size = ops.sum(ops.abs(self.model.weights[0]))
        return keras.losses.binary_crossentropy(y, predicted) + size


def test_a_loss_that_is_an_object_may_hold_the_model() -> None:
    model = one_output()
    model.compile(keras.optimizers.SGD(0.1), Lasso(model))
    ours = trained(fl.keras_task(model, (X, Y), (X, Y)))
    model.fit(X, Y, batch_size=40, epochs=3, verbose=0)
    np.testing.assert_allclose(ours[0], model.get_weights()[0], rtol=1e-5)


def test_a_penalty_on_another_model_is_refused() -> None:
    other = one_output()
    with pytest.raises(fl.UserError, match="not a weight of the copy"):
        trainer_of(fl.keras_task(lambda: penalised(one_output(), other), (X, Y), (X, Y)))


def test_a_model_whose_copies_share_a_layer_is_refused() -> None:
    shared = layers.Dense(1)

    class Borrows(keras.Model):
        def __init__(self, **settings: Any) -> None:
            super().__init__(**settings)
            self.dense = shared

        def call(self, x: Any) -> Any:
            return self.dense(x)

    model = Borrows()
    model(X)
    with pytest.raises(fl.UserError, match="has the same weight"):
        trainer_of(fl.keras_task(model, (X, Y), (X, Y)))


def weighted(class_weight: Any, classes: Any = ("2", "4")) -> list[Any]:
    data = fl.ClientData(X, Y[:, 0].astype("int32"), classes=classes)
    return trained(fl.keras_task(one_output, data, data, class_weight=class_weight))


def test_class_weights_go_to_the_classes_that_they_name() -> None:
    expected = weighted({0: 1.0, 1: 9.0})[0]
    assert np.array_equal(weighted({"2": 1.0, "4": 9.0})[0], expected)
    assert np.array_equal(weighted({"0": 9.0}, classes=("1", "0"))[0], expected)


@pytest.mark.parametrize("key", [4, "5", 0.5, -1])
def test_a_class_weight_that_no_class_gets_is_refused(key: Any) -> None:
    with pytest.raises(fl.UserError, match=r"class_weight has the class .*one of \['2', '4'\]"):
        weighted({key: 9.0})


@pytest.mark.parametrize("data", [(X, Y, Y), [X, Y, Y], {"north": (X, Y, Y)}])
def test_examples_with_their_weights_are_told_where_these_belong(data: Any) -> None:
    with pytest.raises(fl.UserError, match="sample_weight="):
        trainer_of(fl.keras_task(one_output, data, (X, Y)))


@pytest.mark.nightly
def test_all_this_holds_on_jax() -> None:
    command = [sys.executable, "-m", "pytest", "-q", "-m", "not nightly", __file__]
    environment = {**os.environ, "KERAS_BACKEND": "jax"}
    done = subprocess.run(command, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout
