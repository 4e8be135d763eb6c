"""A run keeps the kernels with which it began. TensorFlow chooses them once in each process."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from fluffle.worker.engines import onednn

pytestmark = [
    pytest.mark.skipif(not onednn.is_faster(), reason="only for Linux with AVX2"),
    pytest.mark.slow,
]

TASK = """
import keras
import numpy as np
from fluffle import Task

class Pictures(Task):
    def dataset(self):
        return np.random.default_rng(0).random((32, 8, 8, 3), "float32"), np.arange(32) % 2

    test = dataset

    def model(self):
        layers = keras.layers
        hidden = [layers.Conv2D(8, 3), layers.Flatten()]
        return keras.Sequential([keras.Input((8, 8, 3)), *hidden, layers.Dense(2, "softmax")])
"""
RUN = """
import fluffle as fl
from fluffle.worker.engines import onednn

def run(out, versions):
    return fl.run(
        task="pictures.py:Pictures", clients=2, versions=versions, clock="virtual", slots=1,
        optimizer="sgd", every_updates=0, out=out, progress=False,
    ).summary["weights_sha256"]
"""


def python(code: str, folder: Path, **variables: str) -> subprocess.CompletedProcess[str]:
    environment = {name: one for name, one in os.environ.items() if name != onednn.VARIABLE}
    command = [sys.executable, "-c", code]
    done = subprocess.run(
        command, cwd=folder, env=environment | variables, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr
    return done


@pytest.mark.nightly
@pytest.mark.tensorflow
def test_a_run_continues_with_its_kernels_or_says_that_it_cannot(tmp_path: Path) -> None:
    # Given a run that a user has begun without oneDNN, and one that has begun with it
    (tmp_path / "pictures.py").write_text(TASK)
    code = RUN + "print(run('whole', 2)); run('off', 1)"
    whole = python(code, tmp_path, TF_ENABLE_ONEDNN_OPTS="0").stdout.strip()
    stored = shutil.copytree(tmp_path / "off", tmp_path / "on") / "provenance.json"
    (stage,) = json.loads(stored.read_text())
    assert stage["onednn"] is False
    stored.write_text(json.dumps([stage | {"onednn": True}]))

    # When a process without the variable continues both
    done = python(RUN + "print(run('off', 2), onednn.imported_with()); run('on', 2)", tmp_path)

    # Then the first has the bytes of a run that never stopped, and the second gets one line
    assert done.stdout.split() == [whole, "False"]
    assert done.stderr.count("began with oneDNN") == 1
    assert "start Python with TF_ENABLE_ONEDNN_OPTS=1" in done.stderr
    assert json.loads(stored.read_text())[-1]["onednn"] is True


def test_what_tensorflow_will_read_in_this_process_and_in_others(tmp_path: Path) -> None:
    code = """
import logging, os, sys
from dataclasses import replace
from fluffle.worker.engines import onednn
from fluffle.worker.services.process_set_up import ProcessSetUp

def read():
    onednn.before_import()
    return os.environ.get(onednn.VARIABLE)

def elsewhere(engine):
    set_up = replace(ProcessSetUp.like_here(engine, on_cluster=True), sender="another")
    os.environ[onednn.VARIABLE] = "true"
    onednn.expect_new_run()
    set_up()

assert (onednn.of_run(), read()) == (True, "1")

onednn.keep(None)  # a run of 0.3.0
assert (onednn.of_run(), read()) == (None, None)
assert onednn.VARIABLE in onednn.for_workers()
elsewhere("tensorflow")
assert read() is None

onednn.keep(False)
elsewhere("tensorflow")
assert read() == "0"
elsewhere(None)  # the job of a sweep
assert read() == "1"

onednn.keep(None)
onednn.expect_new_run()
os.environ.setdefault(onednn.VARIABLE, "0")  # in the task's file
assert (onednn.of_run(), read()) == (False, "0")

logging.basicConfig(stream=sys.stdout, format="%(message)s")
onednn.keep(True)
assert (onednn.of_run(), read()) == (True, "1")
"""
    done = python(code, tmp_path, XDG_STATE_HOME=str(tmp_path))
    said = "TF_ENABLE_ONEDNN_OPTS=0 has no effect, because this run began with oneDNN on.\n"
    assert done.stdout == said
