"""A layer may draw random numbers outside a training, as that of a variational autoencoder does."""

import os
import subprocess
import sys

import pytest

pytestmark = [pytest.mark.tensorflow, pytest.mark.slow]

SCRIPT = """
import keras
import numpy as np
import fluffle as fl

class Sampling(keras.layers.Layer):
    def __init__(self, **settings):
        super().__init__(**settings)
        self.generator = keras.random.SeedGenerator(1337)

    def call(self, x):
        return x + keras.random.normal(keras.ops.shape(x), seed=self.generator)

def make():
    model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(4), Sampling()])
    model.compile("sgd", "mse")
    return model

x = np.random.default_rng(0).normal(size=(90, 4)).astype("float32")
task = fl.keras_task(make, (x[:60], x[:60]), (x[60:], x[60:]))
keys = {"clients": 4, "versions": 4, "clock": "virtual", "progress": False}
for slots in (1, 3):
    run = fl.run(task=task, slots=slots, engine=keras.backend.backend(), **keys)
    print(run.loss, *run.history["validation_loss"])

plain = make()
plain.set_weights(run.model.get_weights())
plain.layers[1].generator.state.assign(keras.random.SeedGenerator(1337).state)
print(plain.evaluate(x[60:], x[60:], batch_size=30, verbose=0))
"""


@pytest.mark.nightly
@pytest.mark.parametrize("engine", ["tensorflow", "jax"])
def test_an_evaluation_does_not_depend_on_what_its_slot_has_done_before(engine, tmp_path):
    (tmp_path / "script.py").write_text(SCRIPT)
    done = subprocess.run(
        [sys.executable, "script.py"],
        cwd=tmp_path,
        env=os.environ | {"KERAS_BACKEND": engine, "FLUFFLE_ENGINE": engine},
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stderr
    one_slot, three_slots, of_keras = done.stdout.splitlines()
    assert one_slot == three_slots
    assert float(one_slot.split()[0]) == pytest.approx(float(of_keras), rel=1e-5)
