"""TensorFlow's process-wide settings, each in a process of its own."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.tensorflow, pytest.mark.slow]


def run(code: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)


def test_a_training_has_one_core_and_configuring_twice_changes_nothing() -> None:
    # When TensorFlow is configured twice, and computes with a dtype that oneDNN lacks
    done = run(
        "from fluffle.worker.engines.runtime import configure; configure(3); configure(1)\n"
        "import gc, tensorflow as tf, keras\n"
        "assert gc.isenabled(); t = tf.config.threading\n"
        "tf.function(tf.transpose, autograph=False)(tf.ones([2, 2], tf.int32))\n"
        "print(t.get_intra_op_parallelism_threads(), t.get_inter_op_parallelism_threads() >= 3)"
    )

    # Then each training has one core, there is a thread for each slot, and nothing is logged
    assert done.stdout.split() == ["1", "True"], done.stderr
    assert done.stderr == ""


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("threads", "said"), [("0", "Other code in this process used TensorFlow"), ("1", "")]
)
def test_tensorflow_that_was_in_use_before_goes_on_as_it_is(threads: str, said: str) -> None:
    # Given code that has used TensorFlow with its own number of threads, as notebooks do
    done = run(
        "import logging, sys; logging.basicConfig(stream=sys.stdout)\n"
        "logging.getLogger('fluffle').setLevel('DEBUG')\n"
        "import tensorflow as tf\n"
        f"tf.config.threading.set_intra_op_parallelism_threads({threads}); tf.constant(1) + 1\n"
        "from fluffle.worker.engines.runtime import configure; configure(1); configure(2)"
    )
    # Then it can be used, and where that may show in results it is said, once
    assert done.returncode == 0, done.stderr
    assert done.stdout.count("Other code in this process used TensorFlow") == bool(said)


@pytest.mark.slow
def test_keras_on_jax_does_not_import_tensorflow(tmp_path: Path) -> None:
    pytest.importorskip("jax", reason="the extra jax is not installed")
    done = run(
        "import sys; from fluffle.worker.engines.runtime import configure; configure(1, 'jax')\n"
        "import keras; keras.utils.set_random_seed(0)\n"
        "model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1)])\n"
        f"model.save({str(tmp_path / 'model.keras')!r}); print('tensorflow' in sys.modules)"
    )
    assert done.stdout.split() == ["False"], done.stderr


@pytest.mark.parametrize(
    ("engine", "first"),
    [
        ("tensorflow", "tensorflow"),
        *(
            pytest.param("jax", first, marks=pytest.mark.nightly)
            for first in ("keras", "tensorflow")
        ),
    ],
)
def test_keras_is_as_it_comes_whatever_a_machine_says(
    tmp_path: Path, engine: str, first: str
) -> None:
    pytest.importorskip(engine)
    # Given a user whose Keras has another backend, dtype and order of axes
    told = '{"floatx": "float64", "epsilon": 0.1, "backend": "torch", "nnx_enabled": true, '
    (tmp_path / "keras.json").write_text(told + '"image_data_format": "channels_first"}')
    script = (
        f"from fluffle.worker.engines.runtime import configure; configure(1, {engine!r})\n"
        f"import {first}, keras; c = keras.config\n"
        "print(c.backend(), c.floatx(), c.epsilon(), c.image_data_format(), c.dtype_policy().name)"
    )
    environment = {**os.environ, "KERAS_HOME": str(tmp_path), "KERAS_BACKEND": "torch"}
    # When a worker imports it, or TensorFlow, which looks for Keras first
    command = [sys.executable, "-c", script]
    done = subprocess.run(command, env=environment, capture_output=True, text=True)
    # Then it is what every other worker has
    as_it_comes = ["float32", "1e-07", "channels_last", "float32"]
    assert done.stdout.split() == [engine, *as_it_comes], done.stderr


@pytest.mark.nightly
def test_keras_that_was_used_before_makes_the_same_layers(tmp_path: Path) -> None:
    # Given a notebook that has made a layer, with a dtype of a user's keras.json
    (tmp_path / "keras.json").write_text('{"floatx": "float64"}')
    script = (
        "import keras; print(keras.layers.Dense(1).dtype)\n"
        "from fluffle.worker.engines.runtime import configure; configure(1)\n"
        "print(keras.layers.Dense(1).dtype)"
    )
    environment = {**os.environ, "KERAS_HOME": str(tmp_path)}
    done = subprocess.run(
        [sys.executable, "-c", script], env=environment, capture_output=True, text=True
    )
    assert done.stdout.split() == ["float64", "float32"], done.stderr


def test_a_tensorflow_that_is_not_installed_is_one_line() -> None:
    script = (
        "from importlib.machinery import PathFinder as found; find = found.find_spec\n"
        "found.find_spec = lambda name, *a: None if name == 'tensorflow' else find(name, *a)\n"
        "from fluffle.schemas import UserError\n"
        "from fluffle.worker.engines.runtime import configure\n"
        "configure(1)\n"
        "from importlib.util import find_spec; print(find_spec('tensorflow'))\n"
        "for kind in (UserError, ImportError):\n"
        "    try: import tensorflow\n"
        "    except kind as error: print(error)\n"
    )
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True)
    # A package that only asks whether TensorFlow is installed gets an answer
    asked, first, second = done.stdout.splitlines()
    assert asked == "None"
    assert first == second
    assert first.startswith("training needs tensorflow, which is not installed: ")
    assert "-m pip install 'fluffle[cpu]'" in first
