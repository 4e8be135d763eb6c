"""Runs the examples in examples/methods with the commands of docs/own-method.md."""

import json
import shlex
import shutil
from pathlib import Path

import numpy as np

import fluffle as fl
from tests.docs import ROOT, example, text_of
from tests.integration.processes import Start

PAGE = "docs/own-method.md"
EXAMPLES = sorted((ROOT / "examples/methods").glob("*.*"))
METHODS = ("scaffold", "fedcompass")
#: Three clients, each with ten equal examples, so that the order of the examples does not matter.
LINE = """
import numpy as np
import fluffle as fl
from scaffold import Client, Server

X = np.repeat([[1.0, 0.0], [1.0, 2.0], [0.5, -1.0]], 10, axis=0).astype("float32")
Y = np.repeat([[1.0], [-2.0], [3.0]], 10, axis=0).astype("float32")


class Examples:
    def dataset(self):
        return fl.Examples(X, Y) if isinstance(self, Keras) else (X, Y)

    test = dataset

    def client_indices(self, client):
        return np.arange(10, dtype="int32") + 10 * int(client)


class Keras(Examples, fl.Task):
    loss = "mean_squared_error"
    metrics = ()

    def model(self):
        import keras

        dense = keras.layers.Dense(1, use_bias=False, kernel_initializer="zeros")
        return keras.Sequential([keras.Input((2,)), dense])


class Torch(Examples, fl.TorchTask):
    def loss(self, outputs, y):
        return ((outputs - y) ** 2).mean()

    def model(self):
        from torch import nn

        layer = nn.Linear(2, 1, bias=False)
        nn.init.zeros_(layer.weight)
        return layer


class Unequal(Server):
    def for_client(self, state, client):
        return [fl.Order(steps=2), fl.Order(steps=7), fl.Order(epochs=2)][int(client)]


class OwnLoss(Client):
    # With its own loss, JAX makes the short last batch a separate step.
    def loss(self, model, batch, context):
        return context.task_loss(batch)
"""


def save_files(folder: Path) -> None:
    for path in EXAMPLES:
        shutil.copy(path, folder)


def run_as_the_page_says(start: Start, method: str, more: list[str], url: str | None) -> None:
    """Run a method in the current folder, and replay it. url: RabbitMQ, or the virtual clock."""
    lines = [line for line in example(PAGE, "fluffle run").splitlines() if method in line]
    run, verify = lines
    if url is not None:
        assert "`--broker amqp://localhost --slots 5`" in text_of(PAGE)
        run = run.replace("--clock virtual", f"--broker {url} --slots 5")
    started = start(*shlex.split(run)[1:], *more, "--json")
    assert started.wait() == 0, started.output
    summary = json.loads(started.output.strip().splitlines()[-1])
    assert (summary["status"], summary["failures"]) == ("finished", 0)
    assert summary["accuracy"] > (0.85 if url is None else 0.5)  # real times differ in each run
    checked = start(*shlex.split(verify)[1:])
    assert checked.wait() == 0, checked.output
    assert "byte for byte the same" in checked.output


def check_scaffold(start: Start, folder: Path, *settings: str, fresh: bool = False) -> None:
    """The example gives the model of the paper's equations, with other work for each client."""
    save_files(folder)
    (folder / "line.py").write_text(LINE)
    common = ("task.clients=3", "aggregation.parameters.clients=3", "training.batch_size=4")
    own = ("aggregation.strategy=line.py:Unequal", "aggregation.parameters.rate=0.5")
    everything = (*common, *own, "experiment.versions=4", *settings)
    flags = [word for setting in everything for word in ("--set", setting)]
    arguments = ("run", folder / "scaffold.toml", "--clock", "virtual", "--out", folder / "run")
    started = start(*arguments, *flags, fresh=fresh)
    assert started.wait() == 0, started.output
    (weights,) = fl.load(folder / "run").weights().values()
    np.testing.assert_allclose(weights.ravel(), _by_the_paper(), rtol=1e-4)


def _by_the_paper() -> np.ndarray:
    """Algorithm 1 of arXiv 1910.06378 with option II, for the squared error of ``LINE``."""
    inputs = np.array([[1.0, 0.0], [1.0, 2.0], [0.5, -1.0]])
    targets = [1.0, -2.0, 3.0]
    steps = [2, 7, 6]
    x, c, c_i = np.zeros(2), np.zeros(2), np.zeros((3, 2))
    for _ in range(4):
        y = np.tile(x, (3, 1))
        following = c_i.copy()
        for i in range(3):
            for _ in range(steps[i]):
                gradient = 2 * (inputs[i] @ y[i] - targets[i]) * inputs[i]
                y[i] -= 0.1 * (gradient - c_i[i] + c)
            following[i] = c_i[i] - c + (x - y[i]) / (steps[i] * 0.1)
        x = x + 0.5 * (y - x).mean(axis=0)
        c = c + (following - c_i).mean(axis=0)
        c_i = following
    return x
