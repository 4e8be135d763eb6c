"""Metrics over all examples on TensorFlow and JAX."""

import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

import fluffle as fl
from tests.worker.metrics.keras_run import auc, check, model, patients
from tests.worker.xla import quick_flags

pytestmark = [pytest.mark.tensorflow, pytest.mark.slow]

QUICK = {"clock": "virtual", "slots": 1, "progress": False, "clients": 2, "versions": 1}


def test_every_kind_on_tensorflow(tmp_path):
    check("tensorflow", tmp_path)


@pytest.mark.nightly
def test_every_kind_on_jax(tmp_path, monkeypatch):
    monkeypatch.setenv("XLA_FLAGS", quick_flags())
    command = [sys.executable, "-m", "tests.worker.metrics.keras_run", "jax", str(tmp_path)]
    subprocess.run(command, check=True, cwd=Path(__file__).parents[3])


def test_a_name_that_keras_knows_is_exact_and_leaves_out_masked_steps(tmp_path):
    import keras

    layers = [keras.layers.Embedding(9, 4, mask_zero=True), keras.layers.Dense(1, "sigmoid")]
    tagger = keras.Sequential([keras.Input((5,), dtype="int32"), *layers])
    tagger.compile("sgd", "binary_crossentropy", metrics=["auc"])
    x = np.random.default_rng(0).integers(9, size=(40, 5), dtype="int32")
    y = (x % 2 == 0).astype("float32")[..., None]
    task = fl.keras_task(tagger, (x[:20], y[:20]), (x[20:], y[20:]))
    run = fl.run(task=task, out=tmp_path, validation=0.0, **QUICK)
    counts = x[20:] > 0
    scores = np.asarray(run.model(x[20:]))[counts][:, 0]
    assert run.summary["metrics"]["auc"] == pytest.approx(
        auc(y[20:][counts][:, 0], scores), abs=1e-6
    )
    assert "train_auc" in run.history


@pytest.mark.parametrize(
    ("metrics", "best_by", "said"),
    [
        (["accuracy"], "f1", "the task has no metric f1. Add 'f1' to the task's metrics"),
        ([fl.over_all(lambda y, outputs: 0)], None, "has no name. Add name="),
        ([fl.over_all(lambda y, outputs: 1 / 0, "odd")], None, "the metric odd failed: ZeroDiv"),
        ([fl.over_all(lambda y, outputs: None, "odd")], None, "the metric odd returned nothing"),
    ],
)
def test_a_mistake_is_named_before_the_run(tmp_path, metrics, best_by, said):
    task = fl.keras_task(model, patients(20, 0), patients(20, 1), metrics=metrics)
    with pytest.raises(fl.UserError, match=said):
        fl.run(task=task, out=tmp_path / "run", best_by=best_by, **QUICK)
    assert not (tmp_path / "run" / "ledger.sqlite").exists()


def test_ratings_get_a_line_whose_advice_lets_the_loss_decide(tmp_path, said):
    import keras

    rater = keras.Sequential([keras.Input((2,)), keras.layers.Dense(1, "sigmoid")])
    rater.compile("sgd", "binary_crossentropy")
    x, _ = patients(60, 0)
    y = 1 / (1 + np.exp(-x[:, :1]))
    data = rater, (x[:40], y[:40]), (x[40:], y[40:])
    fl.run(task=fl.keras_task(*data), out=tmp_path / "a", **QUICK)
    run = fl.run(task=fl.keras_task(*data, metrics=[]), out=tmp_path / "b", **QUICK)
    assert sum("metrics=[]" in line for line in said) == 1
    assert set(run.summary["metrics"]) == {"loss", "validation_loss"}
