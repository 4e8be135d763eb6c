"""Micro batches on TensorFlow and JAX, and where they have no effect."""

import json
import os
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

import fluffle as fl
from fluffle.schemas import Experiment
from tests.worker.engines.micro_batches import CASES
from tests.worker.xla import quick_flags


@pytest.mark.nightly
@pytest.mark.tensorflow
@pytest.mark.timeout(900)
@pytest.mark.parametrize("engine", ["tensorflow", "jax"])
def test_a_keras_model_is_that_of_whole_batches(engine: str) -> None:
    pytest.importorskip(engine)
    done = subprocess.run(
        [sys.executable, "-m", "tests.worker.engines.micro_batches", engine],
        cwd=Path(__file__).parents[3],
        env={**os.environ, "XLA_FLAGS": quick_flags(), "KERAS_BACKEND": engine},
        stdout=subprocess.PIPE,
        check=True,
    )
    found = json.loads(done.stdout.splitlines()[-1])
    assert "needs a mean" in found["refused"]
    assert [case for case in CASES if not max(found[case]) < 1e-4] == [], found


def test_a_micro_batch_must_be_smaller_than_the_batch(caplog: pytest.LogCaptureFixture) -> None:
    training = Experiment.model_validate({"training": {"micro_batch_size": 32}}).training
    assert "micro_batch_size" not in training.model_dump()
    assert "training.micro_batch_size has no effect" in caplog.text


def test_an_array_task_that_does_not_read_the_key_is_told(tmp_path: Path) -> None:
    class Adding(fl.ArrayTask):
        def weights(self):
            return {"w": np.zeros(1, np.float32)}

        def train(self, weights, client, rng, state):
            return {"w": weights["w"] + 1}, 1, {}, {}

        def evaluate(self, weights):
            return {"loss": 0.0}

    keys = {"clients": 2, "versions": 1, "slots": 1, "progress": False}
    with pytest.warns(UserWarning, match="training.micro_batch_size has no effect"):
        fl.run(task=Adding, out=tmp_path, micro_batch_size=4, **keys)
