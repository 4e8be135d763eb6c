"""From the same weights and batches, each method gives the same model on PyTorch as on TensorFlow.

The engines shuffle differently, so a batch has all examples of a client.
"""

from pathlib import Path
from typing import Any

import numpy as np
import pytest

import fluffle as fl

torch = pytest.importorskip("torch")
pytestmark = [pytest.mark.tensorflow, pytest.mark.slow, pytest.mark.extras]

RNG = np.random.default_rng(0)
X = RNG.normal(size=(48, 5)).astype(np.float32)
Y = np.sort(RNG.integers(3, size=48))
DATA = X + Y[:, None].astype(np.float32), Y
FIRST = [RNG.normal(0, 0.5, shape).astype(np.float32) for shape in ((5, 6), 6, (6, 3), 3)]

ROUNDS = {"strategy": "fedavg", "mode": "cohort"}
METHODS: dict[str, dict[str, Any]] = {
    "fedavg with momentum": {**ROUNDS, "momentum": 0.9, "nesterov": True},
    "fedprox": {**ROUNDS, "proximal_mu": 1.0},
    "scaffold": {**ROUNDS, "strategy": "scaffold"},
    "scaffold I": {**ROUNDS, "strategy": "scaffold", "control_option": "I"},
    "fednova": {**ROUNDS, "strategy": "fednova", "momentum": 0.5},
    "feddyn": {**ROUNDS, "strategy": "feddyn"},
    "fedbuff": {"strategy": "fedbuff", "quorum": 2, "delay": "half_normal", "delay_s": 1.0},
    "moon": {**ROUNDS, "algorithm": "moon"},
    "ditto": {**ROUNDS, "algorithm": "ditto"},
    "fedrep": {**ROUNDS, "algorithm": "fedrep", "keep": ["head*"]},
}


def keras_model() -> Any:
    import keras

    layers = [keras.layers.Dense(6, "tanh"), keras.layers.Dense(3, "softmax", name="head")]
    model = keras.Sequential([keras.Input((5,)), *layers])
    model.set_weights(FIRST)
    return model


def torch_model() -> Any:
    model = torch.nn.Sequential(torch.nn.Linear(5, 6), torch.nn.Tanh())
    model.add_module("head", torch.nn.Linear(6, 3))
    for parameter, first in zip(model.parameters(), FIRST, strict=True):
        parameter.data = torch.tensor(first.T)
    return model


@pytest.mark.parametrize("method", METHODS)
def test_the_model_is_that_of_tensorflow(method: str, tmp_path: Path) -> None:
    settings = {"clients": 3, "versions": 3, "epochs": 3, "batch_size": 48, "optimizer": "sgd"}
    settings |= {"learning_rate": 0.2, "validation": 0.0, "clock": "virtual", "slots": 1}
    settings |= {"progress": False, **METHODS[method]}
    is_personal = method in ("ditto", "fedrep")
    tasks = fl.keras_task(keras_model, DATA, DATA), fl.torch_task(torch_model, DATA, DATA)
    found = []
    for number, task in enumerate(tasks):
        run = fl.run(task=task, out=tmp_path / str(number), **settings)
        arrays = run.weights()
        if is_personal:
            from fluffle.results.export import export

            with np.load(export(run.folder, "npz", "last", None, client="1")) as exported:
                arrays = dict(exported)
        found.append([*arrays.values()])
    of_keras, of_torch = found
    assert len(of_torch) == (8 if method == "ditto" else 4)
    assert np.abs(of_keras[0] - FIRST[0]).max() > 0.01
    for theirs, ours in zip(of_keras, of_torch, strict=True):
        np.testing.assert_allclose(ours.T, theirs, atol=2e-5)
