"""Submodels, sums and metrics of a user's method, with a Keras model."""

from pathlib import Path

import numpy as np
import pytest

import fluffle as fl
from tests.docs import example
from tests.integration.processes import Start
from tests.methods.page import save_files
from tests.worker.xla import quick_flags

pytestmark = pytest.mark.nightly

CODE = """
import numpy as np
import fluffle as fl


class Direct(fl.Algorithm):
    engines = ("tensorflow", "jax")

    def loss(self, model, batch, context):
        import keras

        losses = keras.losses.sparse_categorical_crossentropy(batch.y, model(batch.x))
        return keras.ops.mean(losses)


class Counting(Direct):
    def loss(self, model, batch, context):
        import keras

        context.add("classes", keras.ops.sum(keras.ops.one_hot(batch.y, 5), axis=0))
        return super().loss(model, batch, context)

    def after(self, turn, local):
        return fl.After(metrics={"seen": turn.sums["classes"].sum()})


class Body(fl.Strategy):
    # Clients share 6 of the 16 units of the first layer, and have their own last bias.
    sends = "delta"

    def init(self, weights):
        return fl.with_model(weights)

    def for_client(self, state, client):
        units = [13, 14, 15, 0, 1, 2]
        first = {"trainable/0": (slice(None), units), "trainable/1": units}
        return fl.Order(submodel=first | {"trainable/2": units})

    def accept(self, state, update, staleness):
        for name, index in update.submodel.items():
            total = state.setdefault(f"buffer/{name}", np.zeros_like(state[f"model/{name}"]))
            total[index] += update.tensors[name] / 3
        return state

    def step(self, state):
        for name in ("trainable/0", "trainable/1", "trainable/2"):
            state[f"model/{name}"] = state[f"model/{name}"] + state.pop(f"buffer/{name}")
        return state
"""
EXPERIMENT = """
experiment.versions = 3
task = { name = "keras_model.py:Points", clients = 3, validation = 0.0 }
training = { optimizer = "sgd", learning_rate = 0.1, epochs = 2, keep_state = true }
participation = { mode = "cohort", sampling_rate = 1.0 }
aggregation = { strategy = "mine.py:Body", keep_versions = 4 }
"""


def run(start: Start, folder: Path, algorithm: str, engine: str = "tensorflow") -> fl.Run:
    save_files(folder)
    (folder / "mine.py").write_text(CODE)
    (folder / "mine.toml").write_text(EXPERIMENT)
    settings = ("--set", f"training.algorithm={algorithm}", "--set", f"training.engine={engine}")
    where = ("--clock", "virtual", "--out", folder / "run")
    started = start("run", folder / "mine.toml", *where, *settings, fresh=engine == "jax")
    assert started.wait() == 0, started.output
    return fl.load(folder / "run")


def check_learns_in_its_submodel(done: fl.Run) -> None:
    last = done.history.iloc[-1]
    assert last.train_accuracy > 0.7
    assert last.personal_accuracy > 0.7
    assert set(done.updates.bytes_down) == {4 * (5 * 6 + 6 + 6 * 5)}
    change = done.weights()["trainable/0"] - done.weights(0)["trainable/0"]
    assert not change[:, 3:13].any()


@pytest.mark.tensorflow
def test_on_tensorflow(start: Start, tmp_path: Path) -> None:
    done = run(start, tmp_path, "mine.py:Counting")
    check_learns_in_its_submodel(done)
    np.testing.assert_array_equal(done.updates.train_seen, 2 * done.updates.examples)


def test_on_jax(start: Start, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XLA_FLAGS", quick_flags())
    check_learns_in_its_submodel(run(start, tmp_path, "mine.py:Direct", "jax"))


@pytest.mark.tensorflow
def test_the_metric_of_the_page(start: Start, tmp_path: Path) -> None:
    blocks = (example("docs/own-method.md", name) for name in ("class Near", "class Watched"))
    (tmp_path / "near.py").write_text("\n".join(blocks))
    assert run(start, tmp_path, "near.py:Watched").history.train_pull.iloc[-1] > 0
