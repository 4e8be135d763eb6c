"""A task of a script's own model and arrays."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import pytest

pytest.importorskip("tensorflow")

import keras
from scipy.sparse import csr_matrix

import fluffle as fl
from fluffle.plugins.user_code import file_of, register_local_class
from fluffle.schemas import Plan, UserError
from fluffle.schemas.tables.task_and_partition import PartitionTable, TaskTable
from fluffle.worker.engines.tensorflow.dry_run import try_out
from fluffle.worker.engines.tensorflow.trainer import TensorFlowTrainer
from fluffle.worker.tasks.keras.clone import copy_model, fixed_batch_size
from fluffle.worker.training.interface import Job
from fluffle.worker.training.keras.variables import tables_of
from tests.docs import example
from tests.marks import nightly_case
from tests.worker.models import X, Y

pytestmark = [pytest.mark.tensorflow, pytest.mark.slow]


def trainer(task: type[fl.Task], **partition: Any) -> TensorFlowTrainer:
    tables = {
        "task": {"name": register_local_class(task), "clients": 3, "validation": 0},
        "partition": partition,
    }
    return TensorFlowTrainer(Plan.of(fl.Experiment.model_validate(tables), "delta"))


def test_a_scripts_model_begins_as_it_is_and_stays_so() -> None:
    # Given a model that a script has compiled and trained
    layers = [keras.Input((4,)), keras.layers.Dense(3), keras.layers.Dense(2, "softmax")]
    model = keras.Sequential(layers)
    first = keras.metrics.SparseTopKCategoricalAccuracy(1, name="first")
    model.compile("adam", "sparse_categorical_crossentropy", metrics=["accuracy", first])
    model.fit(X, Y, verbose=0)
    before = model.get_weights()
    # When clients train it
    ours = trainer(fl.keras_task(model, (X, Y), (X, Y)))
    initial = ours.initial()
    trained = ours.train(initial, Job("0", 1))
    # Then version 0 has its weights, they have learnt, and it is as it was
    assert all(np.array_equal(a, b) for a, b in zip(initial.values(), before, strict=True))
    assert not np.array_equal(trained.tensors["trainable/0"], before[0])
    assert all(np.array_equal(a, b) for a, b in zip(model.get_weights(), before, strict=True))
    # And what was given to compile is measured
    assert set(trained.metrics) == {"loss", "accuracy", "first"}


def test_adapters_and_what_is_frozen_come_along() -> None:
    # Given a model with adapters, and a layer that is not trained
    layers = [keras.layers.Dense(3, name="a"), keras.layers.Dense(3), keras.layers.Dense(2)]
    model = keras.Sequential([keras.Input((4,)), *layers])
    layers[0].enable_lora(2, lora_alpha=4)
    layers[1].trainable = False
    # When clients train it
    ours = trainer(fl.keras_task(model, (X, Y), (X, Y)))
    initial = ours.initial()
    trained = ours.train(initial, Job("0", 1)).tensors
    # Then they train what it would
    assert {k: v.shape for k, v in trained.items() if k.startswith("trainable/")} == {
        f"trainable/{place}": tuple(v.shape) for place, v in enumerate(model.trainable_weights)
    }


def test_the_batch_that_a_model_was_built_with_is_nobodys_wish(tmp_path: Path) -> None:
    # Given a model without an Input, of which Keras makes one of 32 examples, and its file
    model = keras.Sequential([keras.layers.Dense(2, "softmax")])
    model.compile("sgd", "sparse_categorical_crossentropy")
    model.fit(X, Y, verbose=0)
    model.save(tmp_path / "fitted.keras")
    assert model.input_shape == (32, 4)
    # When clients of fewer examples train it, then with all of them, and all test examples count
    for given in (model, lambda: keras.saving.load_model(tmp_path / "fitted.keras")):
        ours = trainer(fl.keras_task(given, (X, Y), (X[:5], Y[:5])))
        assert ours.train(ours.initial(), Job("0", 1)).examples == len(X) // 3
        assert ours.evaluate(ours.initial())[1] == 5


@pytest.mark.parametrize(
    ("layers", "whole"),
    [
        ([keras.Input((4,), 8), keras.layers.Dense(2)], 8),
        ([keras.Input(batch_shape=(8, 4)), keras.layers.Dense(2)], 8),
        ([keras.Input((4,)), keras.layers.Dense(2)], None),
        ([keras.layers.Reshape((2, 2)), keras.layers.LSTM(2, stateful=True)], 32),
    ],
)
def test_a_batch_that_was_written_or_that_layers_remember_counts(
    layers: list[Any], whole: int | None
) -> None:
    model = keras.Sequential(layers)
    model(X)
    assert fixed_batch_size(model) == fixed_batch_size(copy_model(model)) == whole
    functional = keras.Model(model.inputs, model.outputs)
    assert fixed_batch_size(functional) == fixed_batch_size(copy_model(functional)) == whole


TEXTS, NUMBERS = np.array(["so so", "so good"])[Y][:, None], (Y * 7 + 5)[:, None]


@pytest.mark.parametrize(
    ("layer", "x"),
    [
        nightly_case(keras.layers.TextVectorization(output_mode="count"), TEXTS),
        (keras.layers.TextVectorization(output_mode="tf_idf", max_tokens=9), TEXTS),
        nightly_case(keras.layers.StringLookup(output_mode="one_hot"), TEXTS),
        (keras.layers.IntegerLookup(output_mode="one_hot"), NUMBERS),
    ],
)
def test_what_a_layer_has_adapted_to_look_up_comes_along(layer: Any, x: Any) -> None:
    # Given a model with a table that no configuration has
    layer.adapt(x)
    inner = [layer, keras.layers.Flatten(), keras.layers.Dense(2, "softmax")]
    dtype = "string" if x is TEXTS else "int64"
    model = keras.Sequential([keras.Input((1,), dtype=dtype), *inner])
    # When clients train it, then they look up the same
    ours = trainer(fl.keras_task(model, (x, Y), (x, Y)))
    assert ours.train(ours.initial(), Job("0", 1)).examples == len(X) // 3
    assert np.array_equal(tables_of(copy_model(model)), tables_of(model))


def twice(x: Any, dtype: Any = None) -> Any:
    return keras.ops.full(x, 2.0) if isinstance(x, tuple) else 2 * x


class Squares(keras.Regularizer):
    def __call__(self, x: Any) -> Any:
        return keras.ops.sum(x**2)

    def get_config(self) -> dict[str, Any]:
        return {}


@pytest.mark.parametrize("functional", [False, True])
@pytest.mark.parametrize(
    "layer",
    [
        lambda: keras.layers.Dense(3, activation=twice, kernel_initializer=twice),
        lambda: keras.layers.Dense(3, activation=lambda x: x * np.pi),
        lambda: keras.layers.Lambda(twice),
        lambda: keras.layers.Dense(3, kernel_regularizer=Squares()),
        lambda: keras.Sequential([keras.layers.Lambda(lambda x: np.e * x)]),
    ],
)
def test_layers_may_have_functions_and_classes_that_nobody_registered(
    layer: Any, functional: bool
) -> None:
    def other(x: Any) -> Any:
        return x + 1

    # Given two functions of one name, or two that have none
    other.__name__ = "twice"
    inner = [layer(), keras.layers.Activation(other), keras.layers.Activation(lambda x: x - 3)]
    model = keras.Sequential([keras.Input((4,)), *inner, keras.layers.Dense(2)])
    if functional:
        model = keras.Model(model.inputs, model.outputs)
    # Then another model has each in its place, and they are called what they were
    twin = copy_model(model)
    assert np.array_equal(twin(X), model(X))
    assert len(twin.losses) == len(model.losses)
    assert (twice.__name__, other.__name__, Squares.__name__) == ("twice", "twice", "Squares")


class Block(keras.layers.Layer):
    """As Keras's guides have them: it takes neither a name nor a dtype, and Keras gives it both."""

    def __init__(self, units: int, rate: float = 0.0) -> None:
        super().__init__()
        self.dense, self.rate = keras.layers.Dense(units), rate

    def call(self, x: Any) -> Any:
        return self.dense(x) * self.rate


class Half(Block):
    """One whose configuration lacks something."""

    def __init__(self, units: int, rate: float = 0.0, **others: Any) -> None:
        keras.layers.Layer.__init__(self, **others)
        self.dense, self.rate = keras.layers.Dense(units), rate

    def get_config(self) -> dict[str, Any]:
        return {**keras.layers.Layer.get_config(self), "units": self.dense.units}


@pytest.mark.parametrize("nested", [False, True])
@pytest.mark.parametrize("functional", [False, True])
@pytest.mark.parametrize("kind", [Block, Half])
def test_layers_need_not_take_their_own_configuration_back(
    kind: type[Block], functional: bool, nested: bool
) -> None:
    block: Any = kind(3, 0.5)
    if nested:
        block = keras.Sequential([keras.Input((4,)), block], name="inner")
    if nested and functional:
        block = keras.Model(block.inputs[0], block.outputs[0], name="inner")
    model = keras.Sequential([keras.Input((4,)), block, keras.layers.Dense(2)])
    if functional:
        model = keras.Model(model.inputs, model.outputs)
    twin = copy_model(model)
    assert np.array_equal(twin(X), model(X))
    assert [layer.name for layer in twin.layers] == [layer.name for layer in model.layers]


class Distiller(keras.Model):
    """As Keras's guides have them: what else it takes to train goes through ``compile``."""

    def __init__(self) -> None:
        super().__init__()
        self.out = keras.layers.Dense(2, "softmax")

    def call(self, x: Any) -> Any:
        return self.out(x)

    def compile(self, optimizer: Any, student_loss: Any) -> None:
        super().compile(optimizer=optimizer, metrics=["accuracy"])
        self.student_loss = student_loss

    def compute_loss(self, x: Any, y: Any, y_pred: Any, *_: Any, **__: Any) -> Any:
        return self.student_loss(y, y_pred)


def test_a_compile_of_the_models_own_is_called_by_who_wrote_it() -> None:
    def make() -> keras.Model:
        model = Distiller()
        model.compile("sgd", student_loss=keras.losses.SparseCategoricalCrossentropy())
        return model

    ours = trainer(fl.keras_task(make, (X, Y), (X, Y)))
    assert set(ours.train(ours.initial(), Job("0", 1)).metrics) == {"loss", "accuracy"}
    with pytest.raises(UserError, match="Pass a function that makes and compiles the model"):
        copy_model(make())


def test_functions_keep_their_names_where_several_threads_copy_a_model() -> None:
    layers = [keras.layers.Activation(twice) for _ in range(20)]
    model = keras.Sequential([keras.Input((4,)), *layers])
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(copy_model, [model] * 40))
    assert twice.__name__ == "twice"


def apart(y: Any, predicted: Any) -> Any:
    return keras.ops.mean(keras.ops.abs(keras.ops.cast(y, "float32") - predicted[:, 1]))


@pytest.mark.parametrize("functional", [False, True])
def test_losses_and_metrics_may_be_functions(functional: bool) -> None:
    model: Any = keras.Sequential([keras.Input((4,)), keras.layers.Dense(2, "softmax")])
    if functional:
        model = keras.Model(model.inputs, model.outputs)
    model.compile("adam", apart, metrics=[apart])
    ours = trainer(fl.keras_task(model, (X, Y), (X, Y)))
    assert set(ours.train(ours.initial(), Job("0", 1)).metrics) == {"loss", "apart"}


def test_text_goes_through_a_models_own_preprocessor() -> None:
    # Given a model as KerasHub has them, which is made anew without its words, and ties weights
    model = Hub(preprocessor=lambda texts: np.array([[len(text), 1.0] for text in texts]))
    model.out.kernel.assign(keras.ops.ones((2, 2)))
    texts, y = np.array(["a", "bcd"] * 6), np.array([0, 1] * 6)
    # When clients train it
    ours = trainer(fl.keras_task(model, (texts, y), (texts, y)))
    # Then they see what it makes of the texts
    assert np.array_equal(ours.initial()["trainable/0"], np.ones((2, 2)))
    assert ours.train(ours.initial(), Job("0", 1)).examples == 4


def test_examples_count_what_fit_is_told_that_they_do() -> None:
    # Given a script that says twice, in other words, that one class does not count
    model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(2, "softmax")])
    weights: tuple[dict[str, Any], ...]
    weights = ({}, {"class_weight": {0: 0.0, 1: 1.0}}, {"sample_weight": (Y == 1).astype(float)})
    # When clients train
    trainers = [trainer(fl.keras_task(model, (X, Y), (X, Y), **given)) for given in weights]
    plain, by_class, by_example = (
        ours.train(ours.initial(), Job("0", 1)).tensors["trainable/0"] for ours in trainers
    )
    # Then it means the same, and something
    assert np.array_equal(by_class, by_example)
    assert not np.array_equal(plain, by_class)


class Hub(keras.Model):
    def __init__(self, preprocessor: Any) -> None:
        x = keras.Input((2,))
        out = keras.layers.Dense(2, activation="softmax")
        super().__init__(inputs=x, outputs=out(x))
        self.out, self.preprocessor = out, preprocessor

    def get_config(self) -> dict[str, Any]:
        return {"preprocessor": "what it knows is not here"}

    def preprocess_samples(self, x: Any, y: Any = None, sample_weight: Any = None) -> Any:
        return keras.utils.pack_x_y_sample_weight(self.preprocessor(x), y, sample_weight)


class Own(keras.Model):
    def __init__(self, units: int) -> None:
        super().__init__()
        self.dense = keras.layers.Dense(units, activation="softmax")

    def call(self, x: Any) -> Any:
        return self.dense(x)


def test_a_model_that_cannot_be_made_anew_comes_from_a_function() -> None:
    with pytest.raises(UserError, match=r"cannot make a copy of Own .* Pass a function"):
        trainer(fl.keras_task(Own(2), (X, Y), (X, Y)))
    # And who owns an example trains on it
    owners = np.arange(len(X)) % 3
    ours = trainer(fl.keras_task(lambda: Own(2), (X, Y), (X, Y), owners=owners), kind="natural")
    assert ours.train(ours.initial(), Job("1", 1)).examples == np.count_nonzero(owners == 1)


def test_a_model_of_another_framework_is_shown_its_way() -> None:
    with pytest.raises(
        UserError, match=r"not a Forest\. For other frameworks see docs/frameworks\.md"
    ):
        fl.keras_task(type("Forest", (), {"fit": None})(), (X, Y), (X, Y))


@pytest.mark.nightly
def test_an_optimizer_that_is_passed_over_is_said_where_no_log_is_shown(tmp_path: Path) -> None:
    model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(2, "softmax")])
    model.compile(keras.optimizers.SGD(0.5), "sparse_categorical_crossentropy")
    how = {"task": fl.keras_task(model, (X, Y), (X, Y)), "clients": 2, "versions": 1}
    lost = r"SGD.* training\.learning_rate = 0\.5"
    with pytest.warns(UserWarning, match=lost) as warned:
        fl.run(**how, quorum=1, clock="virtual", progress=False, out=tmp_path / "run")
    assert [one.filename for one in warned if "compiled" in str(one.message)] == [__file__]
    # And once for all runs of a sweep
    with pytest.warns(UserWarning, match=lost) as warned:
        fl.sweep({}, {"quorum": [1, 2]}, **how, out=tmp_path / "sweep")
    assert len([one for one in warned if "compiled" in str(one.message)]) == 1


def test_errors_name_the_script_and_no_file_of_pythons() -> None:
    # Given labels that the model has no output for, in a task of a script's, and of a notebook's
    model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(2, "softmax")])
    of_script = fl.keras_task(model, (X, Y + 5), (X, Y))
    space = {"__name__": "a cell", "fl": fl, "model": model, "X": X, "Y": Y}
    exec("task = fl.keras_task(model, (X, Y + 5), (X, Y))", space)
    by_hand = type("ByHand", (fl.Task,), {"model": lambda self: model, "test": lambda self: (X, Y)})
    # Then whoever reads of them finds them
    with pytest.raises(
        UserError, match=r"^test_keras_task\.py: dataset\(\): example 0 \(client 0\) has"
    ):
        try_out(of_script.of(TaskTable(name="x", clients=2), PartitionTable(), 42))
    assert file_of(of_script) == file_of(by_hand) == Path(__file__)
    assert file_of(space["task"]) == Path("<KerasTask>")


@pytest.mark.nightly
@pytest.mark.usefixtures("no_warning")
def test_the_pages_script_runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    space: dict[str, Any] = {"__name__": "__main__"}
    exec(example("docs/python.md", "fl.keras_task"), space)
    assert space["run"].accuracy > 0.8


@pytest.mark.parametrize(
    ("given", "says"),
    [
        ({"class_weight": "balanced"}, "class_weight='balanced' must be a dict"),
        ({"owners": [0, 1]}, "owners has 2 entries, but there are"),
        ({"owners": np.zeros((len(Y), 1))}, "must have one entry for each example. Use owners"),
        ({"owners": np.full(len(Y), np.nan)}, r"owners\[0\] is NaN"),
        ({"class_weight": {"yes": 2.0}}, "class_weight has the class 'yes'. Write the number"),
        ({"train": (csr_matrix(X), Y)}, r"dataset\(\) returned a sparse matrix"),
    ],
)
def test_arguments_in_another_form_are_named(given: dict[str, Any], says: str) -> None:
    def train() -> None:
        pair = {"train": (X, Y), "test": (X, Y)}
        ours = trainer(fl.keras_task(**{"model": lambda: Own(2)} | pair | given))
        ours.train(ours.initial(), Job("0", 1))

    with pytest.raises(UserError, match=says):
        train()


def test_a_run_of_a_script_can_begin_with_a_saved_model(tmp_path: Path) -> None:
    saved = keras.Sequential([keras.Input((4,)), keras.layers.Dense(2, "softmax")])
    saved.save(tmp_path / "model.keras")
    task = fl.keras_task(lambda: keras.models.clone_model(saved), (X, Y), (X, Y))
    how: dict[str, Any] = {"versions": 1, "clients": 2, "clock": "virtual", "progress": False}
    run = fl.run(task=task, initial=tmp_path / "model.keras", out=tmp_path / "run", **how)
    for ours, theirs in zip(run.weights(0).values(), saved.get_weights(), strict=True):
        assert np.array_equal(ours, theirs)
    (tmp_path / "half.keras").write_bytes((tmp_path / "model.keras").read_bytes()[:3000])
    for initial, says in ((saved, "initial must be a file"), (tmp_path / "half.keras", "damaged")):
        with pytest.raises(UserError, match=says):
            fl.run(task=task, initial=initial, **how)


@pytest.mark.nightly
def test_a_stateful_forecaster_with_batches_of_one_learns(tmp_path: Path) -> None:
    rows = np.lib.stride_tricks.sliding_window_view(np.sin(np.arange(68, dtype="float32") / 5), 9)
    x = rows[:, :8, None].copy()
    y = rows[:, 8].copy()

    def forecaster() -> keras.Model:
        recurrent = keras.layers.GRU(4, stateful=True)
        model = keras.Sequential(
            [keras.Input((8, 1), batch_size=1), recurrent, keras.layers.Dense(1)]
        )
        model.compile("sgd", "mse")
        return model

    run = fl.run(
        task=fl.keras_task(forecaster, (x[:40], y[:40]), (x[40:], y[40:])),
        clients=2,
        versions=15,
        strategy="fedavg",
        mode="cohort",
        optimizer="sgd",
        learning_rate=0.05,
        batch_size=1,
        clock="virtual",
        out=tmp_path / "run",
    )
    assert run.loss < y[40:].var() / 4
    assert (run.folder / "model.keras").exists()
