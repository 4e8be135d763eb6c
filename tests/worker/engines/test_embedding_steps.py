"""Plain SGD changes an embedding in place, and only in the rows that a batch has used."""

from typing import Any

import numpy as np
import pytest

import fluffle as fl
from fluffle.plugins.user_code import register_local_class
from fluffle.schemas import Experiment, Plan
from fluffle.worker.engines.registry import make_trainer
from fluffle.worker.training.interface import Job

pytestmark = [pytest.mark.tensorflow, pytest.mark.slow]

WORDS, WIDTH, RATE, STEPS = 50, 3, 0.5, 3


def test_the_steps_are_those_of_keras_and_change_no_weights_that_share_the_memory() -> None:
    import keras

    x = np.random.default_rng(0).integers(10, size=(8, 6), dtype=np.int32)  # words repeat
    y = x[:, 0] % 2
    layers = keras.layers.Embedding(WORDS, WIDTH), keras.layers.Flatten(), keras.layers.Dense(2)
    model = keras.Sequential([keras.Input((6,), dtype="int32"), *layers, keras.layers.Softmax()])
    model.compile(keras.optimizers.SGD(RATE), "sparse_categorical_crossentropy")
    task = register_local_class(fl.keras_task(model, (x, y), (x, y)))
    tables = {
        "task": {"name": task, "clients": 1, "validation": 0.0},
        "training": {"optimizer": "sgd", "learning_rate": RATE, "epochs": STEPS, "batch_size": 8},
    }
    trainer: Any = make_trainer(Plan.of(Experiment.model_validate(tables), "delta"))
    base = trainer.initial()
    for array in base.values():
        array.flags.writeable = False  # so all trainings begin with the same tensors

    results = [trainer.train(base, Job("0", turn)).tensors for turn in (1, 2)]

    for _ in range(STEPS):
        model.train_on_batch(x, y)
    for result in results:
        for found, expected in zip(result.values(), model.get_weights(), strict=True):
            np.testing.assert_allclose(found, expected, atol=1e-6)
    graph = trainer._training[0].graph.as_graph_def()
    operations = {node.op for inner in graph.library.function for node in inner.node_def}
    assert {"ResourceScatterSub", "DisableCopyOnRead"} <= operations
