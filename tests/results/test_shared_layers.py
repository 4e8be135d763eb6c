"""A Keras model that a run has returned never changes in silence."""

import warnings

import numpy as np
import pytest

keras = pytest.importorskip("keras")

import fluffle as fl  # noqa: E402

pytestmark = [pytest.mark.slow, pytest.mark.tensorflow]

X = np.random.default_rng(0).normal(size=(40, 3)).astype(np.float32)
DATA = X, X.sum(axis=1)
QUICK = {"clock": "virtual", "slots": 1, "progress": False, "clients": 1, "versions": 2}
QUICK |= {"strategy": "fedavg", "mode": "cohort", "optimizer": "sgd", "learning_rate": 0.01}
CHANGED = "returned earlier now has other weights.*Make the layers inside this function"


class Wrapper(keras.Model):
    def __init__(self, body, teacher):
        super().__init__()
        self.body, self.teacher = body, teacher

    def call(self, x):
        return self.body(x) + 0 * self.teacher(x)


def run_with(folder, body, teacher, **keys):
    def make():
        model = Wrapper(body(), teacher)
        model(X)
        model.compile("sgd", "mse")
        return model

    return fl.run(task=fl.keras_task(make, (-X, -DATA[1]), DATA), out=folder, **QUICK | keys)


def test_a_layer_that_all_models_share_is_named_when_it_changes(tmp_path, said):
    shared, teacher = keras.layers.Dense(1), keras.layers.Dense(1, trainable=False)
    run = run_with(tmp_path / "shared", lambda: shared, teacher)
    with warnings.catch_warnings(action="error"):
        run.model_of(1)  # nobody keeps this model
        last = run.model
        run.model_of(2)  # it has the same weights
    with pytest.warns(UserWarning, match=CHANGED):
        run.model_of(1)
    last = run.model
    said.clear()
    with warnings.catch_warnings(action="ignore"):
        run_with(tmp_path / "again", lambda: shared, teacher, versions=3)
    assert "now has other weights" in str(said)

    run = run_with(tmp_path / "inside", lambda: keras.layers.Dense(1), teacher)
    with warnings.catch_warnings(action="error"):
        last = run.model
        run.model_of(1)
    assert last.evaluate(*DATA, verbose=0) == pytest.approx(run.loss, rel=1e-4)
