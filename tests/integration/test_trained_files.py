"""A Keras run that saves only what it has trained."""

from pathlib import Path

import numpy as np
import pytest

import fluffle as fl

pytestmark = [pytest.mark.tensorflow, pytest.mark.slow]


def test_the_files_have_no_frozen_layer_and_the_run_has_its_model(tmp_path: Path) -> None:
    from keras import Input, Sequential, layers

    def model() -> Sequential:
        head = layers.Dense(2, "softmax", name="head")
        return Sequential([Input((3,)), layers.Dense(4, name="base"), head])

    x = np.random.default_rng(0).normal(size=(60, 3)).astype(np.float32)
    y = (x[:, 0] > 0).astype(int)
    task = fl.keras_task(model, (x[:40], y[:40]), (x[40:], y[40:]))
    keys = {"clients": 2, "versions": 1, "slots": 1, "clock": "virtual", "progress": False}
    run = fl.run(task=task, out=tmp_path, freeze=["base/*"], save="trained", **keys)
    assert not list(tmp_path.glob("*.keras"))
    assert (tmp_path / "best-trained.npz").exists()
    with np.load(tmp_path / "trained.npz") as saved:
        assert not any("base" in name for name in saved)
        kernel = run.model.get_layer("head").get_weights()[0]
        assert np.array_equal(saved["trainable/head/kernel"], kernel)
    assert run.export("keras") == tmp_path / "model.keras"
