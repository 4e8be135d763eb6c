"""Steps run whatever a person has told TensorFlow's compiler."""

import os
import subprocess
import sys
from typing import Any

import pytest

from fluffle.plugins import user_code
from fluffle.schemas import Experiment, Plan
from fluffle.worker.engines.registry import make_trainer
from fluffle.worker.tasks.built_in.keras_tasks import DigitsLr

pytestmark = [pytest.mark.tensorflow, pytest.mark.slow]

SCRIPT = """
import tensorflow as tf
from fluffle.worker.engines.tensorflow.cpu_execution import Execution

x, w = tf.ones([8, 4]), tf.Variable(tf.ones([4, 4]))

def step(batch):
    y = tf.nn.softmax(tf.gather(x, batch) @ w) * 2.0 + 1.0
    w.assign_sub(0.1 * tf.matmul(tf.gather(x, batch), y, transpose_a=True))
    return tf.reduce_sum(tf.exp(y) - tf.sqrt(y))

execution = Execution(step)
with execution.loop():
    loop = tf.function(lambda batch: execution.step(batch), autograph=False)
    print(float(loop(tf.range(4))) > 0)
"""


@pytest.mark.nightly
def test_a_step_runs_where_tensorflow_compiles_graphs_by_itself():
    flags = "--tf_xla_auto_jit=2 --tf_xla_cpu_global_jit --tf_xla_min_cluster_size=1"
    done = subprocess.run(
        [sys.executable, "-c", SCRIPT],
        env=os.environ | {"TF_XLA_FLAGS": flags, "TF_CPP_MIN_LOG_LEVEL": "3"},
        capture_output=True,
        text=True,
    )
    assert done.stdout == "True\n", done.stderr


class Counted(DigitsLr):
    """A task that counts how often TensorFlow traces its step."""

    traces = 0

    def preprocess(self, x: Any) -> Any:
        import tensorflow as tf

        self.traces += not tf.executing_eagerly()
        return super().preprocess(x)


def test_compiling_ahead_traces_the_step_once() -> None:
    tables = {
        "task": {"name": user_code.register_local_class(Counted), "clients": 2},
        "training": {"optimizer": "adam", "epochs": 1},
    }
    trainer: Any = make_trainer(Plan.of(Experiment.model_validate(tables), "delta"))
    trainer.compile_ahead()
    assert trainer.task.traces == 1
