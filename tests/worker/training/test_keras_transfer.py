"""Version 0 from a Keras file."""

from pathlib import Path

import numpy as np
import pytest

from fluffle.schemas import Experiment, Plan
from fluffle.worker.engines.registry import engine_for

pytestmark = [pytest.mark.tensorflow, pytest.mark.slow]

TASK = """
import numpy as np, keras
from fluffle import Examples, Task
class Unbuilt(Task):
    def model(self):
        return keras.Sequential([keras.layers.Dense(2, "softmax")])
    def dataset(self):
        return Examples(np.ones((8, 4), "float32"), np.arange(8) % 2)
    test = dataset
"""


def test_a_model_without_an_input_layer_takes_the_weights_of_a_file(tmp_path: Path) -> None:
    import keras

    saved = keras.Sequential([keras.Input((4,)), keras.layers.Dense(2, "softmax")])
    saved.save(tmp_path / "saved.keras")
    (tmp_path / "unbuilt.py").write_text(TASK)
    experiment = Experiment.model_validate({"task": {"name": "unbuilt.py:Unbuilt", "clients": 2}})
    plan = Plan.of(experiment, "delta", code=tmp_path)

    initial = engine_for(plan).initial(plan, tmp_path / "saved.keras")

    assert initial.said == []
    np.testing.assert_equal([*initial.tensors.values()], saved.get_weights())
