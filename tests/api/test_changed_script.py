"""A script that starts again with another constant does not get its old result."""

from pathlib import Path

import numpy as np
import pytest

import fluffle as fl

pytestmark = [pytest.mark.tensorflow, pytest.mark.slow]

X = np.random.default_rng(0).normal(size=(64, 4)).astype(np.float32)
DATA = X, (X[:, 0] > 0).astype(np.int32)
KEYS = {"clients": 4, "versions": 2, "clock": "virtual", "slots": 1, "progress": False}


def task_with(dropout: float, base=None):
    import keras
    from keras import layers

    def model():
        first = base or layers.Dense(16)
        hidden = [first, layers.BatchNormalization(), layers.Dropout(dropout)]
        return keras.Sequential([keras.Input((4,)), *hidden, layers.Dense(2, "softmax")])

    return fl.keras_task(model, DATA, DATA)


@pytest.mark.nightly
def test_a_run_notices_a_changed_closure(tmp_path: Path) -> None:
    first = fl.run(task=task_with(0.1), out=tmp_path, **KEYS).loss
    assert fl.run(task=task_with(0.1), out=tmp_path, **KEYS).loss == first
    with pytest.raises(fl.UserError, match="dropout differs"):
        fl.run(task=task_with(0.8), out=tmp_path, **KEYS)


def test_a_finished_sweep_notices_a_changed_closure(tmp_path: Path) -> None:
    def script(dropout: float, **more: bool) -> fl.Sweep:
        return fl.sweep({}, {"quorum": [2]}, task=task_with(dropout), out=tmp_path, **KEYS, **more)

    script(0.1)
    assert len(script(0.1)) == 1
    with pytest.raises(fl.UserError, match="dropout differs"):
        script(0.8)
    assert len(script(0.8, accept_changes=True)) == 1


def test_the_trial_leaves_a_shared_layer_as_it_is(tmp_path: Path) -> None:
    import keras

    base = keras.layers.Dense(16, trainable=False)
    base.build((None, 4))
    pretrained = base.get_weights()[0]
    run = fl.run(task=task_with(0.1, base), out=tmp_path, **KEYS)
    assert np.array_equal(run.model.get_weights()[0], pretrained)
