"""A run starts from exactly the given Keras model: version 0 predicts what that model predicts."""

import keras
import numpy as np
import pytest
from keras import layers

import fluffle as fl
from fluffle.schemas.tables.training import WeightsTable
from fluffle.worker.training.keras.building import new_model
from fluffle.worker.training.keras.weight_groups import groups_of, paths_of

pytestmark = [pytest.mark.tensorflow, pytest.mark.slow]

X = np.random.default_rng(0).normal(size=(48, 6, 4)).astype("float32")
Y = (X[:, 0, 0] > 0).astype("int32")
QUICK = {"clients": 2, "versions": 1, "clock": "virtual", "slots": 1, "progress": False}
FROZEN = {"freeze": ["conv1d/*"]}


class Block(layers.Layer):
    """Keras 2 and 3 list its weights in different orders, and a file cannot rebuild it."""

    def __init__(self, frozen=False, **arguments):
        super().__init__(**arguments)
        self.first = layers.Dense(4, trainable=False) if frozen else layers.BatchNormalization()
        self.second = layers.Dense(4) if frozen else layers.BatchNormalization()

    def call(self, inputs):
        return self.second(keras.ops.tanh(self.first(inputs)))


KINDS = [
    lambda: layers.Conv1D(4, 3, padding="same"),
    lambda: layers.SeparableConv1D(4, 3, padding="same"),
    lambda: layers.PReLU(),
    lambda: layers.RNN(layers.GRUCell(4), return_sequences=True),
    lambda: layers.BatchNormalization(),
    lambda: keras.Sequential([layers.Dense(4), layers.Conv1D(4, 1)]),
    lambda: layers.Dense(4, trainable=False),
]


def network(*kinds, classes=2):
    hidden = [layers.Conv1D(4, 1), *(kind() for kind in kinds), layers.Flatten()]
    head = layers.Dense(classes, "softmax", name="head")
    model = keras.Sequential([keras.Input(X.shape[1:]), *hidden, head])
    model.compile(loss="sparse_categorical_crossentropy")
    return model


def trained(*kinds, classes=2):
    model, rng = network(*kinds, classes=classes), np.random.default_rng(1)
    for weight in model.weights:
        values = rng.normal(0, 0.5, weight.shape)
        weight.assign(abs(values) + 0.1 if "variance" in weight.name else values)
    return model


def saved(model, form, folder):
    """After ``as``, a form has the name that an older Keras gives such a file."""
    if form == "list":
        return model.get_weights()
    path = folder / form.split()[0]
    if form.endswith(".npz"):
        np.savez(path, *model.get_weights())
    else:
        (model.save_weights if ".weights" in path.name else model.save)(path)
    return path.rename(folder / form.split()[-1])


def begin(kinds, initial, out, **keys):
    task = fl.keras_task(lambda: network(*kinds), (X[:32], Y[:32]), (X[32:], Y[32:]))
    return fl.run(task=task, initial=initial, out=out, **QUICK, **keys)


def assert_predicts(model, wanted):
    np.testing.assert_allclose(model(X), wanted(X), atol=1e-6)


FORMS = ["list", "a.keras", "a.weights.h5", "a.h5 as b.keras"]
RARE = [
    pytest.param(one, marks=pytest.mark.nightly) for one in ("a.npz", "a.h5", "a.keras as b.h5")
]


@pytest.mark.nightly
@pytest.mark.filterwarnings("ignore:You are saving your model as an HDF5")
@pytest.mark.parametrize("form", FORMS + RARE)
def test_version_0_predicts_as_the_given_model(form, tmp_path, said):
    rng = np.random.default_rng([*form.encode()])
    kinds = [KINDS[place] for place in rng.choice(len(KINDS), 3)]
    kinds += [Block] if form in ("a.keras", "list") else []
    first = trained(*kinds)
    run = begin(kinds, saved(first, form, tmp_path), tmp_path / "run", weights=FROZEN)
    assert_predicts(run.model_of(0), first)
    assert not [line for line in said if "initial" in line]


@pytest.mark.nightly
def test_clients_train_from_the_frozen_and_kept_weights_of_another_run(tmp_path):
    kinds = KINDS[:1]
    whole = begin(kinds, trained(*kinds).get_weights(), tmp_path / "whole")
    first = whole.model
    keys = {"weights": FROZEN | {"keep": ["head/*"]}, "learning_rate": 1e-9}
    run = begin(kinds, whole.weights(), tmp_path / "part", **keys)
    assert_predicts(run.model_of(client=0), first)
    again = begin(kinds, run.weights(), tmp_path / "again", **keys)
    assert_predicts(again.model_of(client=0), first)


@pytest.mark.nightly
def test_a_model_for_other_classes_gives_all_but_its_head(tmp_path, said):
    first = trained(*KINDS[:4], classes=5)
    run = begin(KINDS[:4], saved(first, "a.keras", tmp_path), tmp_path / "run")
    np.testing.assert_equal(run.model_of(0).get_weights()[:-2], first.get_weights()[:-2])
    assert sum("the task's weight is used" in line for line in said) == 2


def test_weights_of_more_layers_cause_a_warning(tmp_path, said):
    begin([], saved(trained(KINDS[0]), "a.weights.h5", tmp_path), tmp_path / "run")
    assert any("the file has more layers" in line for line in said)


@pytest.mark.nightly
@pytest.mark.parametrize("frozen", [False, True])
def test_arrays_in_the_order_of_keras_2_are_recognised_or_doubted(frozen, tmp_path, said):
    kinds = [lambda: Block(frozen)]
    first = trained(*kinds)
    order = [
        weight.numpy()
        for layer in first.layers
        for weight in (*layer.trainable_weights, *layer.non_trainable_weights)
    ]
    run = begin(kinds, order, tmp_path / "run")
    assert any("Keras 2 lists" in line for line in said) == frozen
    if not frozen:
        assert_predicts(run.model_of(0), first)


def test_paths_are_those_of_a_new_process_unless_the_layers_had_their_names():
    class Built:
        def model(self):
            return network(*KINDS[:4])

    first, second = ([*paths_of(new_model(Built())).values()] for _ in range(2))
    assert first == second
    assert first[:3:2] == ["conv1d/kernel", "conv1d_1/kernel"]
    # Stored runs have the names of a script's model, and so do their patterns.
    model = network(lambda: layers.Conv1D(4, 1, name="conv1d_900"))
    kernel = model.layers[1].kernel
    assert paths_of(model)[id(kernel)] == "conv1d_900/kernel"
    assert groups_of(WeightsTable(freeze=["conv1d_900/*"]), model)[id(kernel)] == "freeze"
    assert groups_of(WeightsTable(freeze=["conv1d_1/*"]), model)[id(kernel)] == "freeze"
