"""``keras_task`` and ``torch_task`` take the same forms of data, and both train as ``fit`` does."""

from functools import cache

import numpy as np
import pytest

pytest.importorskip("torch")
pytest.importorskip("tensorflow")

import keras
import tensorflow as tf
import torch
from torch.utils.data import DataLoader, TensorDataset

import fluffle as fl
from tests.worker.tasks.without_targets import ONE_ROUND, X, federate_with_fit

# The targets are the inputs, so that the models without targets have the same result.
TRAIN = {"anna": X[:11], "berta": X[11:30]}
TEST = {"anna": X[30:33], "berta": X[33:]}


class AddsError(keras.layers.Dense):
    def call(self, x):
        decoded = super().call(x)
        self.add_loss(keras.ops.mean((decoded - x) ** 2))
        return decoded


def linear(layer=keras.layers.Dense):
    return keras.Sequential([keras.Input((3,)), layer(3, kernel_initializer="zeros")])


class Keras:
    @staticmethod
    def data_set(x, has_targets=True):
        return tf.data.Dataset.from_tensor_slices((x, x) if has_targets else x).batch(32)

    @staticmethod
    def task(train, test, has_targets=True, **others):
        model = linear() if has_targets else linear(AddsError)
        model.compile(loss="mse" if has_targets else None)
        return fl.keras_task(model, train, test, **others)


class Torch:
    @staticmethod
    def data_set(x, has_targets=True):
        return TensorDataset(*[torch.tensor(x)] * (2 if has_targets else 1))

    @staticmethod
    def task(train, test, has_targets=True, **others):
        model = torch.nn.Linear(3, 3)
        for weight in model.parameters():
            torch.nn.init.zeros_(weight)
        if has_targets:
            return fl.torch_task(model, train, test, loss=torch.nn.MSELoss(), **others)
        return fl.torch_task(model, train, test, step=error_of, **others)


def error_of(model, batch):
    return ((model(batch[0]) - batch[0]) ** 2).mean()


def pairs(clients):
    return {name: (x, x) for name, x in clients.items()}


#: Each function gets the framework and the inputs of each client.
FORMS = {
    "dict of pairs": lambda _, clients: pairs(clients),
    "dict of data sets, one empty": lambda framework, clients: {
        name: framework.data_set(x) for name, x in ({"nobody": X[:0]} | clients).items()
    },
    "list of loaders": lambda _, clients: [
        DataLoader(Torch.data_set(x), 32, shuffle=True) for x in clients.values()
    ],
    "list without targets": lambda framework, clients: [
        framework.data_set(x, has_targets=False) for x in clients.values()
    ],
}

pytestmark = [
    pytest.mark.tensorflow,
    pytest.mark.parametrize("framework", [Keras, Torch]),
    pytest.mark.slow,
    pytest.mark.extras,
]


@cache
def losses_after_fit():
    """The loss on each client's test examples."""
    model = linear()
    federate_with_fit(model, pairs(TRAIN).values(), "mse")
    return [np.mean((model(x) - x) ** 2) for x in TEST.values()]


@pytest.mark.parametrize("form", FORMS)
def test_each_client_trains_and_is_tested_on_its_own_data(framework, form, tmp_path):
    is_list = form.startswith("list")
    in_any_order = TEST if is_list else dict(reversed(TEST.items()))
    train, test = (FORMS[form](framework, part) for part in (TRAIN, in_any_order))
    task = framework.task(train, test, has_targets="without targets" not in form)
    clients = fl.run(task=task, out=tmp_path, **ONE_ROUND).clients
    assert clients["name"].tolist() == (["0", "1"] if is_list else [*TRAIN])
    assert clients["test_loss"].tolist() == pytest.approx(losses_after_fit(), rel=1e-5)


def test_owners_may_be_names(framework, tmp_path):
    owners = [name for name, x in TRAIN.items() for _ in x]
    task = framework.task((X[:30], X[:30]), framework.data_set(TEST["anna"]), owners=owners)
    run = fl.run(task=task, out=tmp_path, partition="natural", **ONE_ROUND)
    assert run.clients["name"].tolist() == [*TRAIN]
    assert run.loss == pytest.approx(losses_after_fit()[0], rel=1e-5)


def test_training_and_test_examples_are_no_clients(framework, tmp_path):
    with pytest.raises(fl.UserError, match=r"Choose one, as in data\['train'\]"):
        fl.run(
            task=framework.task(pairs({"train": X, "test": X}), (X, X)), out=tmp_path, **ONE_ROUND
        )
