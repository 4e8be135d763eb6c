"""Several processes on one machine: who trains, and who saves the model."""

import os
import re
import secrets
import shlex
from contextlib import ExitStack

import numpy as np
import pytest

import fluffle as fl
from tests.integration.processes import Started, verified, version, wait_for_version, wait_until

pytestmark = [pytest.mark.rabbitmq, pytest.mark.slow, pytest.mark.timeout(500)]

TASK = """
import os

import keras
import numpy as np

import fluffle as fl

x = np.random.default_rng(0).normal(size=(60, 4)).astype("float32")


class Wide(fl.Task):
    loss = "mean_squared_error"

    def model(self):
        print("built a model")
        hidden = [keras.layers.Dense(int(os.environ["WIDTH"])) for _ in range(2)]
        return keras.Sequential([keras.Input((4,)), *hidden, keras.layers.Dense(1)])

    def dataset(self):
        return fl.Examples(x[:50], x[:50, 0])

    def test(self):
        return fl.Examples(x[50:], x[50:, 0])
"""
EXPERIMENT = """
task = {name = "wide.py:Wide", clients = 4}
training.learning_rate = 1e-6
evaluation.every_updates = 0
"""
ENDLESS = ("aggregator", "e.toml", "--out=run", "--set=experiment.versions=100000")


@pytest.fixture
def broker(server, tmp_path, monkeypatch):
    """The options of all processes, which work in a folder with the experiment."""
    (tmp_path / "wide.py").write_text(TASK)
    (tmp_path / "e.toml").write_text(EXPERIMENT)
    monkeypatch.chdir(tmp_path)
    for name, value in {"FLUFFLE_TASK": tmp_path, "XDG_STATE_HOME": tmp_path, "WIDTH": 2}.items():
        monkeypatch.setenv(name, str(value))
    return ["--broker", server.url, "--federation", f"f{secrets.token_hex(4)}"]


@pytest.mark.nightly
@pytest.mark.skipif(not hasattr(os, "sched_getaffinity"), reason="needs Linux")
def test_on_one_core_one_worker_trains_a_large_model_and_another_takes_over(
    start, broker, tmp_path, monkeypatch
):
    monkeypatch.setenv("WIDTH", "1700")
    one_core = ["taskset", "--cpu-list", str(min(os.sched_getaffinity(0)))]
    workers = [Started(["worker", *broker], tmp_path / f"w{n}", one_core) for n in range(3)]
    with ExitStack() as stack:
        for worker in workers:
            stack.callback(worker.kill)
        leader = start(*ENDLESS, *broker)
        wait_until(lambda: sum("stands by" in one.output for one in workers) == 2, leader)
        wait_for_version(tmp_path / "run", 1, leader)
        (first,) = [one for one in workers if "built a model" in one.output]
        first.kill()
        wait_for_version(tmp_path / "run", version(tmp_path / "run") + 3, leader)
    leader.kill()
    assert sum("built a model" in one.output for one in workers) == 2
    assert sorted(one.output.count("stands by") for one in workers) == [0, 1, 1]
    assert sorted(one.output.count("now has room") for one in workers) == [0, 0, 1]
    assert "now has room" in leader.output
    assert "failed" not in leader.output
    assert len(fl.load(tmp_path / "run").machines) == 2
    verified(start, tmp_path / "run")


@pytest.mark.nightly
def test_all_workers_train_a_small_model_and_only_the_first_tries_it(start, broker, tmp_path):
    workers = [start("worker", *broker) for _ in range(3)]
    leader = start(*ENDLESS, *broker)
    wait_until(lambda: all("built a model" in one.output for one in workers), leader)
    wait_for_version(tmp_path / "run", version(tmp_path / "run") + 20, leader)
    *others, first = sorted(one.output.count("built a model") for one in workers)
    assert (others, first > 1) == ([1, 1], True)


@pytest.mark.nightly
def test_a_run_with_worker_processes_saves_its_model(start, broker, tmp_path):
    run = start("run", *ENDLESS[1:3], "--set=experiment.versions=1", "--workers=1", *broker)
    assert run.wait() == 0, run.output
    assert (tmp_path / "run/model.keras").is_file()


@pytest.mark.nightly
@pytest.mark.parametrize("has_packages", [True, False])
def test_an_aggregator_ends_with_the_model_or_with_the_command_that_saves_it(
    start, broker, in_numpy, tmp_path, monkeypatch, has_packages
):
    task = tmp_path / "clouds.py"
    task.write_text(f"{task.read_text()}\nimport os\nos.environ['WIDTH']\n")
    start("worker", *broker)
    with monkeypatch.context() as centre:
        if not has_packages:
            centre.delenv("WIDTH")
        keys = ("--set=experiment.versions=2", "--set=evaluation.every_updates=0")
        leader = start("aggregator", in_numpy, "--out=run", *keys, *broker)
    assert leader.wait() == 0, leader.output
    (named,) = re.findall(r"^model +(.*)$", leader.output, re.M)
    assert (named == "run/model.npz") == has_packages
    if not has_packages:
        export = start(*shlex.split(named)[-2:])
        assert export.wait() == 0, export.output
    assert np.load(tmp_path / "run/model.npz").files
