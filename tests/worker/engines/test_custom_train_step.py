"""A model's own train_step is what trains it; the GAN of examples/gan.py."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest

pytest.importorskip("tensorflow")

import keras

import fluffle as fl
from fluffle.plugins.registry import FOLDER
from fluffle.plugins.user_code import register_local_class
from fluffle.schemas import Experiment, Plan, UserError, tensors_sha256
from fluffle.schemas.tables.task_and_partition import PartitionTable
from fluffle.worker.data.nested_arrays import Examples
from fluffle.worker.engines.dry_run import check
from fluffle.worker.engines.registry import make_trainer
from fluffle.worker.engines.tensorflow.dry_run import try_out
from fluffle.worker.tasks.registry import set_local_task
from fluffle.worker.tasks.task import Task
from fluffle.worker.training.interface import Job
from tests.docs import ROOT

pytestmark = [pytest.mark.tensorflow, pytest.mark.slow]

X = np.random.default_rng(0).normal(size=(70, 3)).astype(np.float32)


class Doubled(keras.Model):
    """Its step goes twice as far as SGD's, whatever the loss."""

    def __init__(self) -> None:
        super().__init__()
        self.out = keras.layers.Dense(1, use_bias=False)
        self.out.build((None, 3))
        self.built = True

    def call(self, x: Any) -> Any:
        return self.out(x)

    def train_step(self, data: Any) -> dict[str, Any]:
        import tensorflow as tf

        x, y = data
        with tf.GradientTape() as tape:
            loss = keras.ops.mean((self(x)[:, 0] - y) ** 2)
        (gradient,) = tape.gradient(loss, self.trainable_weights)
        self.optimizer.apply([2 * gradient], self.trainable_weights)
        return {"loss": loss}


class Doubling(Task):
    loss = "mean_squared_error"

    def model(self) -> keras.Model:
        return Doubled()

    def dataset(self) -> Examples:
        return Examples(X, X.sum(axis=1))

    test = dataset


def experiment_of(name: str, **training: Any) -> Experiment:
    tables = {
        "task": {"name": name, "clients": 2},
        "training": {"optimizer": "sgd", "learning_rate": 0.1, "batch_size": 64, **training},
        "evaluation": {"test": "always"},
    }
    return Experiment.model_validate(tables)


def plan_of(name: str, **training: Any) -> Plan:
    return Plan.of(experiment_of(name, **training), "delta")


def test_a_model_that_nothing_measures_is_told_what_it_lacks() -> None:
    class Unmeasured(Doubling):
        def model(self) -> keras.Model:
            model = Doubled()
            model.compile("sgd")
            return model

    with pytest.raises(UserError, match=r"cannot be evaluated\. Write a test_step\(\)"):
        try_out(Unmeasured(2, PartitionTable(), 1))


def test_its_own_step_is_taken_with_the_plans_optimizer() -> None:
    trainer = make_trainer(plan_of(register_local_class(Doubling), momentum=0.9))
    base = trainer.initial()
    trainer.train(base, Job("0", 1))  # something that must leave no trace
    trained = trainer.train(base, Job("1", 1))
    # One batch: a single step along twice the gradient, momentum starting from nothing
    x, w = X[35:].astype(float), base["trainable/0"].astype(float)
    gradient = 2 * x.T @ (x @ w - x.sum(axis=1, keepdims=True)) / len(x)
    np.testing.assert_allclose(trained.tensors["trainable/0"], w - 0.2 * gradient, atol=1e-5)
    assert trainer.evaluate(trained.tensors)[0]["loss"] < trainer.evaluate(base)[0]["loss"]
    with pytest.raises(UserError, match="proximal_mu changes the gradients"):
        make_trainer(plan_of(register_local_class(Doubling), proximal_mu=0.1))


@pytest.mark.nightly
def test_the_pages_gan_learns_and_is_the_same_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, said: list[str]
) -> None:
    # Given the page's task, tried before a run begins
    (tmp_path / "points.py").write_text((ROOT / "examples" / "gan.py").read_text())
    monkeypatch.setenv(FOLDER, str(tmp_path))
    set_local_task(None, None)
    check(experiment_of("points.py:Points"))
    plan = plan_of("points.py:Points", epochs=10, batch_size=30)
    one, other = make_trainer(plan), make_trainer(plan)
    # It is said once that this is slower
    assert sum("train_step()" in line for line in said) == 1
    # When two clients train in turn, twice, from a model that others have trained with
    base = one.initial()
    weights = base
    for turn in range(3):
        weights = one.train(weights, Job(str(turn % 2), turn)).tensors
    again = base
    other.train(base, Job("1", 9))
    for turn in range(3):
        again = other.train(again, Job(str(turn % 2), turn)).tensors
    # Then generator and critic have moved, the same way in every byte, and to the data
    assert tensors_sha256(weights) == tensors_sha256(again)
    assert all((weights[name] != base[name]).any() for name in base)
    assert one.evaluate(weights)[0]["loss"] < one.evaluate(base)[0]["loss"] / 4


QUICK: dict[str, Any] = {"clock": "virtual", "slots": 1, "progress": False, "validation": 0.0}
QUICK |= {"clients": 1, "versions": 2, "strategy": "fedavg", "mode": "cohort", "batch_size": 70}
QUICK |= {"optimizer": "sgd", "learning_rate": 0.1}
DATA = X, X.sum(axis=1)
TEST = -X, -X.sum(axis=1)


@pytest.mark.parametrize("reports", [True, False])
def test_a_step_may_return_what_keras_accepts(tmp_path: Path, reports: bool) -> None:
    class Nested(Doubled):
        def train_step(self, data: Any) -> dict[str, Any]:
            logs = super().train_step(data)
            return {"inner": logs} if reports else {}

        def test_step(self, data: Any) -> dict[str, Any]:
            super().test_step(data)
            others = {"a": {"b": {"deep": 1.0}, "mae": -1.0}, "note": "text"}
            return {one.name: one.result() for one in self.metrics} | others

    def make() -> keras.Model:
        model = Nested()
        model.compile("sgd", "mse", metrics=["mae"])
        return model

    run = fl.run(task=fl.keras_task(make, DATA, TEST), out=tmp_path, **QUICK)
    of_keras = run.model.evaluate(*TEST, verbose=0, return_dict=True)
    del of_keras["note"]
    assert run.summary["metrics"] == pytest.approx(of_keras, rel=1e-4)
    assert ("train_loss" in run.clients) == reports


def test_mixup_moves_into_the_step(tmp_path: Path, no_warning: None) -> None:
    import tensorflow as tf

    def mixup(x: Any, y: Any) -> Any:
        share = tf.random.uniform([], 0.3, 0.7)
        return share * x + (1 - share) * x[::-1], share * y + (1 - share) * y[::-1]

    class Mixing(keras.Sequential):
        def train_step(self, data: Any) -> Any:
            return super().train_step(mixup(*data))

    def task(kind: Any, train: Any) -> Any:
        def make() -> keras.Model:
            model = kind([keras.Input((3,)), keras.layers.Dense(1)])
            model.compile(keras.optimizers.SGD(0.1), "mse")
            return model

        return fl.keras_task(make, train, TEST)

    mixed = tf.data.Dataset.from_tensor_slices(DATA).shuffle(70).batch(70).map(mixup)
    with pytest.raises(UserError, match=r"such as mixup, belongs in the model's train_step\(\)"):
        fl.run(task=task(keras.Sequential, mixed), out=tmp_path / "data", **QUICK)
    # Mixed inputs give this linear function only together with mixed targets.
    run = fl.run(task=task(Mixing, DATA), out=tmp_path / "step", epochs=100, **QUICK)
    np.testing.assert_allclose(run.model.get_weights()[0], 1, atol=0.01)


def test_many_trainers_get_no_warning_about_their_traces(caplog: pytest.LogCaptureFixture) -> None:
    class Own(Doubled):
        def train_step(self, data: Any) -> dict[str, Any]:
            return super().train_step(data)

    class OwnTask(Doubling):
        def model(self) -> keras.Model:
            return Own()

    plan = Plan.of(experiment_of(register_local_class(OwnTask)), "delta")
    for _ in range(6):
        trainer = make_trainer(plan)
        trainer.train(trainer.initial(), Job("0", 0))
    assert "retracing" not in caplog.text
