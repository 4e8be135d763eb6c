"""``--initial``: version 0 from a Keras model, from arrays, from another run's weights."""

import importlib.util
import logging
import runpy
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from fluffle.aggregator.run_context import RunContext
from fluffle.aggregator.service import AggregatorService
from fluffle.broker.embedded import EmbeddedBroker
from fluffle.plugins.registry import FOLDER
from fluffle.plugins.user_code import register_local_class
from fluffle.results.export import export
from fluffle.runner.initial_weights import conform_to_model, initial_weights
from fluffle.schemas import Experiment, UserError
from fluffle.simulation.restart import start_over
from fluffle.worker.tasks import registry as tasks
from tests.integration.processes import Start, verified

pytestmark = [pytest.mark.tensorflow, pytest.mark.slow]

TASK = """
import numpy as np
from fluffle import Examples, Task


class Flowers(Task):
    def model(self):
        import keras
        return keras.Sequential(
            [
                keras.Input((4,)),
                keras.layers.Dense(6, activation="relu"),
                keras.layers.BatchNormalization(),
                keras.layers.Dense(5, activation="relu"),
                keras.layers.Dense(3, activation="softmax"),
            ]
        )

    def dataset(self):
        x = np.random.default_rng(1).normal(size=(90, 4)).astype("float32")
        return Examples(x, x[:, :3].argmax(axis=1))

    test = dataset
"""
FILE = """
[experiment]
versions = 1
[task]
name = "flowers.py:Flowers"
clients = 3
"""
#: The task's weights, in their order on the way.
PATHS = {
    "dense/kernel": "trainable/0",
    "dense/bias": "trainable/1",
    "batch_normalization/gamma": "trainable/2",
    "batch_normalization/beta": "trainable/3",
    "dense_1/kernel": "trainable/4",
    "dense_1/bias": "trainable/5",
    "dense_2/kernel": "trainable/6",
    "dense_2/bias": "trainable/7",
    "batch_normalization/moving_mean": "non_trainable/0",
    "batch_normalization/moving_variance": "non_trainable/1",
}


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """An experiment with its task."""
    (tmp_path / "flowers.py").write_text(TASK)
    (tmp_path / "flowers.toml").write_text(FILE)
    monkeypatch.setenv(FOLDER, str(tmp_path))
    tasks.set_local_task(None, None)
    return tmp_path


def experiment(**tables: Any) -> Experiment:
    return Experiment.model_validate(
        {"task": {"name": "flowers.py:Flowers", "clients": 3}, **tables}
    )


def saved(path: Path, outputs: int, inputs: int = 4, dtype: str = "float32") -> dict[str, Any]:
    """A model file with weights of its own; its weights by path."""
    import keras

    layers = keras.layers
    model = keras.Sequential(
        [
            keras.Input((inputs,)),
            layers.Dense(6, activation="relu", dtype=dtype),
            layers.BatchNormalization(dtype=dtype),
            layers.Dense(5, activation="relu", dtype=dtype),
            layers.Dense(outputs, activation="softmax", dtype=dtype),
        ]
    )
    rng = np.random.default_rng(7)
    model.set_weights([rng.uniform(0.1, 1, w.shape) for w in model.get_weights()])
    model.compile("adam", "mse")  # as people save them: the optimizer's weights are not the model's
    model.save(path)
    order = sorted(PATHS.values(), key=lambda name: name.startswith("non"))
    weights = [*model.trainable_weights, *model.non_trainable_weights]
    return {name: np.asarray(w.value) for name, w in zip(order, weights, strict=True)}


def seeded(of: Experiment) -> dict[str, Any]:
    """The task's own weights of version 0."""
    from fluffle.schemas import Plan
    from fluffle.worker.engines.tensorflow.trainer import TensorFlowTrainer

    return TensorFlowTrainer(Plan.of(of, "delta")).initial()


@pytest.mark.nightly
def test_a_run_begins_with_a_keras_models_weights_to_the_bit(start: Start, folder: Path) -> None:
    # Given a model that somebody has saved, whose layers Keras has named in another process
    theirs = saved(folder / "theirs.keras", outputs=3)
    # When a run begins with it
    out = folder / "out"
    run = start(
        *("run", folder / "flowers.toml", "--clock", "virtual", "--out", out),
        *("--initial", folder / "theirs.keras"),
    )
    assert run.wait() == 0, run.output
    # Then version 0 is that model, to the bit, and nothing had to be said
    first = np.load(export(out, "npz", "0", None))
    assert set(first.files) == set(PATHS.values())
    for name in first.files:
        np.testing.assert_array_equal(first[name], theirs[name])
    assert "the task's weight is used" not in run.output
    # And the run is one that can be verified
    verified(start, out)
    # And its arrays begin another, where they are as exact
    again = initial_weights(out / "version-0.npz", experiment())
    for name, array in conform_to_model(again, experiment()).items():
        np.testing.assert_array_equal(array, theirs[name])


def test_a_head_that_differs_keeps_the_tasks_weights_and_is_said_by_layer(
    folder: Path, caplog: pytest.LogCaptureFixture
) -> None:
    # Given a model for ten classes, where the task has three
    theirs = saved(folder / "ten.keras", outputs=10)
    # When version 0 is made of it, in the process that has defined the task
    defined = register_local_class(runpy.run_path(str(folder / "flowers.py"))["Flowers"])
    here = experiment(task={"name": defined, "clients": 3})
    with caplog.at_level(logging.WARNING):
        found = initial_weights(folder / "ten.keras", here)
    # Then the body is the file's, the head the task's with the run's seed
    own = seeded(experiment())
    head = {PATHS["dense_2/kernel"], PATHS["dense_2/bias"]}
    assert found.keys() == own.keys()
    for name, array in found.items():
        np.testing.assert_array_equal(array, own[name] if name in head else theirs[name])
    # And each is said
    ten = "--initial ten.keras: dense_2"
    assert [record.getMessage() for record in caplog.records] == [
        f"{ten}/{name}: the task's weight is used, because the file has {there}, but the task "
        f"needs {here}"
        for name, there, here in (("kernel", "(5, 10)", "(5, 3)"), ("bias", "(10,)", "(3,)"))
    ]


@pytest.mark.nightly
def test_a_file_of_another_precision_gets_the_tasks_dtype(folder: Path) -> None:
    theirs = saved(folder / "half.keras", outputs=3, dtype="float16")
    found = initial_weights(folder / "half.keras", experiment(weights={"freeze": ["dense/*"]}))
    wanted = theirs[PATHS["dense_1/kernel"]].astype(np.float32)
    np.testing.assert_array_equal(found["trainable/dense_1/kernel"], wanted, strict=True)


@pytest.mark.nightly
def test_what_cannot_begin_a_run_is_one_line_before_there_is_a_folder(
    start: Start, folder: Path
) -> None:
    # Given a model of which nothing fits, no model, and arrays of another
    import keras

    keras.Sequential([keras.Input((2,)), keras.layers.Dense(2)]).save(folder / "other.keras")
    (folder / "text.keras").write_text("no model")
    np.savez(folder / "other.npz", **{"trainable/0": np.zeros((2, 2), np.float32)})
    run = ("run", folder / "flowers.toml", "--clock", "virtual")
    lead = ("aggregator", folder / "flowers.toml", "--broker", "amqp://localhost:1/")
    for command, file, says in (
        (run, "other.keras", "the file has (2, 2), but the task needs (4, 6)"),
        (lead, "other.keras", "the file has (2, 2), but the task needs (4, 6)"),
        (lead, "text.keras", "is damaged, or was not saved by Keras"),
        (run, "other.npz", "trainable/0 is float32[2, 2] in the file, but float32[4, 6] in the"),
        (lead, "none.keras", "there is no file"),
    ):
        # When a run shall begin with it
        process = start(*command, "--out", folder / "out", "--initial", folder / file)
        # Then it is refused
        assert process.wait() == 2, process.output
        assert says in process.output
        assert "Traceback" not in process.output
        assert not (folder / "out").exists()


def test_a_simulation_that_starts_over_does_not_forget_what_it_began_with(folder: Path) -> None:
    # Given a run under the virtual clock that began with weights from a file, and was stopped
    out = folder / "out"
    port = EmbeddedBroker().aggregator()
    port.lead(1.0)
    weights = {"trainable/0": np.ones(3, np.float32)}
    service = AggregatorService(
        RunContext(experiment(), out, run_id="r", initial=weights, clock="virtual"), port
    )
    service.begin()
    service.close()
    # When it starts over without them, then that is refused, and nothing is lost
    with pytest.raises(
        UserError, match=r"was started with --initial\. Pass the same weights again"
    ):
        start_over(RunContext(experiment(), out, clock="virtual"))
    assert (out / "ledger.sqlite").exists()
    # And with them it starts over
    start_over(RunContext(experiment(), out, initial=weights, clock="virtual"))
    assert not (out / "ledger.sqlite").exists()


def test_files_without_a_model_in_them_are_refused(folder: Path) -> None:
    (folder / "some.weights.h5").write_bytes(b"")
    with pytest.raises(UserError, match="is damaged, or was not saved by Keras"):
        initial_weights(folder / "some.weights.h5", experiment())
    (folder / "some.npz").write_bytes(b"PK nothing")
    with pytest.raises(UserError, match="Cannot read weights from"):
        initial_weights(folder / "some.npz", experiment())
    np.savez(folder / "others.npz", weights=np.zeros(3, int))
    with pytest.raises(UserError, match="has no floating-point array"):
        initial_weights(folder / "others.npz", experiment())


def test_an_aggregator_without_tensorflow_says_what_it_needs(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (folder / "theirs.keras").write_bytes(b"")
    find = importlib.util.find_spec
    monkeypatch.setattr(
        importlib.util, "find_spec", lambda name, *a: None if name == "tensorflow" else find(name)
    )
    with pytest.raises(UserError, match=r"needs TensorFlow: .* pip install"):
        initial_weights(folder / "theirs.keras", experiment())
