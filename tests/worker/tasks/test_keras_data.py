"""``keras_task`` without targets, with batches of another size, and with unclear data."""

import subprocess
import sys
from pathlib import Path

import pytest

pytest.importorskip("tensorflow")

import tensorflow as tf

import fluffle as fl
from fluffle.schemas.tables.task_and_partition import PartitionTable
from fluffle.worker.engines.keras_warnings import warn_about_model
from fluffle.worker.engines.tensorflow.dry_run import try_once
from tests.worker.tasks.without_targets import NoLoss, OwnSteps, X, check, check_like_fit
from tests.worker.xla import quick_flags

pytestmark = [pytest.mark.tensorflow, pytest.mark.slow]


def batches(size, count=40):
    examples = tf.data.Dataset.from_tensor_slices((X[:count], X[:count, 0]))
    return examples.batch(size) if size else examples


def test_models_without_targets_train_like_fit_on_tensorflow(tmp_path):
    check("tensorflow", tmp_path)


@pytest.mark.nightly
def test_models_without_targets_train_like_fit_on_jax(tmp_path, monkeypatch):
    monkeypatch.setenv("XLA_FLAGS", quick_flags())
    monkeypatch.setenv("KERAS_BACKEND", "jax")
    command = [sys.executable, "-m", "tests.worker.tasks.without_targets", "jax", str(tmp_path)]
    subprocess.run(command, check=True, cwd=Path(__file__).parents[3])


def test_own_steps_get_x_alone_and_begin_with_the_weights_of_inner_models(tmp_path):
    model = OwnSteps()
    model.set_weights([weight + 1 for weight in model.get_weights()])
    check_like_fit(model, tmp_path)


def test_a_worker_accepts_own_steps_without_call():
    try_once(fl.keras_task(OwnSteps, X, X)(2, PartitionTable(), 0))


@pytest.mark.parametrize(
    ("train", "size", "ending"),
    [
        (lambda: batches(4), None, "set training.batch_size = 4"),
        (lambda: batches(4).map(lambda x, y: x), None, "set training.batch_size = 4"),
        (lambda: [batches(8, 3), batches(8)], None, "set training.batch_size = 8"),
        (lambda: batches(4), 32, None),
        (lambda: [batches(4), batches(32)], None, "all clients use the same training.batch_size"),
        (lambda: [batches(8, 3), batches(8)], 8, None),
        (lambda: batches(None), None, None),
    ],
)
def test_a_batch_size_that_is_replaced_is_named(train, size, ending, caplog):
    task = fl.keras_task(NoLoss, train(), batches(5))(2, PartitionTable(), 0)
    training = {"batch_size": size} if size else {}
    warn_about_model(task, NoLoss(), fl.Experiment.model_validate({"training": training}))
    said = [line for line in caplog.messages if "has batches of" in line]
    assert [line.endswith(ending) for line in said] == ([True] if ending else [])


@pytest.mark.parametrize(
    ("train", "others", "says"),
    [
        (lambda: [(X, X), (X, X)], {}, "is a list whose entries may be clients"),
        (lambda: {"a": X, "b": X}, {}, "is a dict whose entries may be clients"),
        (lambda: {"a": (X, X[1:]), "b": (X[1:], X)}, {}, "40 examples in x, but 39 in y"),
        (lambda: {"a": (X, X), "b": (X, None)}, {}, "differ in shape"),
        (lambda: {"a": "a.csv"}, {}, "is a str, but must be a pair"),
        (lambda: {"a": (X, X)}, {"owners": range(40)}, "Remove owners="),
        (lambda: [batches(4)], {"groups": range(40)}, "no fixed order"),
        (lambda: X, {"sample_weight": range(40)}, "have no effect"),
        (lambda: fl.ClientData.of({"a": batches(20)}), {}, "directly to keras_task"),
    ],
)
def test_unclear_data_are_refused(train, others, says):
    with pytest.raises(fl.UserError, match=says):
        fl.keras_task(NoLoss, train(), (X, X), **others)
