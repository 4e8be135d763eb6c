"""A model for which a worker needs more than a GB, with no setting but PROJECT."""

import os
import re
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from fluffle.base.cores import core_numbers
from tests.compose.stack import ROOT, Stack

pytestmark = [
    pytest.mark.compose,
    pytest.mark.usefixtures("engine"),
    pytest.mark.timeout(1800),
    pytest.mark.slow,
]

TASK = """
import keras
import numpy as np

import fluffle as fl

x = np.random.default_rng(0).normal(size=(200, 4)).astype("float32")


class Wide(fl.Task):
    def model(self):
        hidden = [keras.layers.Dense(5000, "relu") for _ in range(2)]
        return keras.Sequential([keras.Input((4,)), *hidden, keras.layers.Dense(2, "softmax")])

    def dataset(self):
        return fl.Examples(x[:150], (x[:150, 0] > 0).astype(int))

    def test(self):
        return fl.Examples(x[150:], (x[150:, 0] > 0).astype(int))
"""
EXPERIMENT = 'experiment.versions = 2\ntask = {name = "wide.py:Wide", clients = 10}\n'


@pytest.fixture
def project() -> Iterator[str]:
    with TemporaryDirectory(prefix="project-", dir=ROOT) as name:
        Path(name).chmod(0o755)
        Path(name, "wide.py").write_text(TASK)
        Path(name, "experiment.toml").write_text(EXPERIMENT)
        yield Path(name).name


@pytest.fixture
def own_stack(tmp_path: Path, project: str) -> Iterator[Stack]:
    stack = Stack(tmp_path, os.getuid() or 4321, os.getgid() or 8765)
    yield stack
    stack.remove()


@pytest.mark.nightly
@pytest.mark.tensorflow
def test_ten_workers_train_it_and_keras_loads_it(own_stack, project):
    import keras

    own_stack.configure(PROJECT=project, EXPERIMENT="")
    up = ("up", "--no-color", "--scale", "worker=10", "--exit-code-from", "aggregator")
    lines = re.findall(r"^\w+-\d+ +\| (.*)", own_stack.compose(*up, timeout_s=1500.0), re.M)
    assert f"http://127.0.0.1:{own_stack.page_port}" in lines[0]
    assert lines[1].startswith("RabbitMQ's UI")
    screen = "\n".join(lines)
    assert "ran out of memory" not in screen
    assert re.search(r"^model +runs/.*/model.keras$", screen, re.M), screen
    assert len(own_stack.workers_since(0)) <= len(core_numbers())
    assert keras.saving.load_model(own_stack.folder / "model.keras").count_params() > 25e6


@pytest.mark.nightly
def test_a_users_limit_holds_and_the_screen_names_it(own_stack, project):
    own_stack.configure(PROJECT=project, EXPERIMENT="", WORKER_MEMORY="350m")
    own_stack.compose("up", "--detach", "worker", "aggregator", timeout_s=1500.0)
    told = r"worker-1 ran out of memory. It used \d+ MB of the 367 MB.* WORKER_MEMORY"
    own_stack.wait_for("the cause", lambda: re.search(told, own_stack.compose("logs", "worker")))
    ends = "The run failed: version 0 was not made"
    own_stack.wait_for("the end", lambda: ends in own_stack.compose("logs", "aggregator"))
    assert not re.search(r"\| (model|never counted) ", own_stack.compose("logs", "aggregator"))
