"""A sample of ``tests.aggregator.machine_histories``, with real processes on RabbitMQ."""

import secrets
import signal
import subprocess
import time
from pathlib import Path

import psutil
import pytest

import fluffle as fl
from tests.integration.endings import refused
from tests.integration.processes import Started, epoch, verified, wait_until
from tests.left_out import Lack

pytestmark = [pytest.mark.rabbitmq, pytest.mark.slow, pytest.mark.timeout(500)]

TASK = """
import os, time

import numpy as np

import fluffle as fl

FAULT = os.environ.get("FAULT")
POISONED = []


class Steps(fl.ArrayTask):
    def weights(self):
        return {"w": np.zeros(3, "float32")}

    def train(self, weights, client, rng, state, version):
        with open("trainings", "a") as file:
            print(client, version, file=file)
        while FAULT == "waits" and (client, version) == ("2", 1) and not os.path.exists("go"):
            time.sleep(0.05)
        if client == "2" and FAULT == "kills":
            os.kill(os.getpid(), 9)
        if client == "2" and FAULT == "exits":
            os._exit(137)
        if POISONED or (client == "2" and FAULT == "poisons"):
            POISONED.append(client)
            raise RuntimeError("CUDA error: device-side assert triggered")
        # Whole numbers add up alike in any order.
        return {"w": weights["w"] + 12 * rng.integers(5, 9, 3).astype("float32")}, 1, {}, None

    def evaluate(self, weights):
        return {"loss": 0.0}
"""
EXPERIMENT = """
experiment.versions = 3
task = {name = "steps.py:Steps", clients = 4}
participation.mode = "cohort"
aggregation.strategy = "fedavg"
evaluation.every_updates = 0
"""
LEAD = ("aggregator", "e.toml", "--out=run", "--json")


@pytest.fixture
def broker(server, tmp_path, monkeypatch):
    """The options of all processes, which work in a folder with the experiment."""
    (tmp_path / "steps.py").write_text(TASK)
    (tmp_path / "e.toml").write_text(EXPERIMENT)
    (tmp_path / "trainings").touch()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("FLUFFLE_TASK", str(tmp_path))
    return ["--broker", server.url, "--federation", f"f{secrets.token_hex(4)}"]


def trainings():
    return Path("trainings").read_text().splitlines()


def is_as_on_one_healthy_worker(start):
    assert start("run", "e.toml", "--out=oracle", "--slots=1").wait() == 0
    verified(start, Path("run"))
    ours, expected = (fl.load(name).weights() for name in ("run", "oracle"))
    return [a.tobytes() for a in ours.values()] == [a.tobytes() for a in expected.values()]


def test_a_round_outwaits_machines_that_vanish_again_and_again(start, broker, monkeypatch):
    monkeypatch.setenv("FAULT", "waits")
    leader = start(*LEAD, *broker)
    for count in range(1, 9):
        worker = start("worker", *broker)
        wait_until(lambda count=count: trainings().count("2 1") == count, leader)
        for child in psutil.Process(worker.process.pid).children(recursive=True):
            child.kill()  # a machine takes all its processes with it
        worker.kill()
    time.sleep(15)  # beyond the default deadline
    Path("go").touch()
    start("worker", *broker)
    assert leader.wait() == 0, leader.output
    assert "client 2 is lost with one worker after another" in leader.output
    assert is_as_on_one_healthy_worker(start)


@pytest.mark.nightly
def test_a_sleeping_and_then_a_killed_aggregator_lose_no_training(start, broker, monkeypatch):
    monkeypatch.setenv("FAULT", "waits")
    leader = start(*LEAD, *broker)
    start("worker", *broker)
    wait_until(lambda: "2 1" in trainings(), leader)
    leader.kill(signal.SIGSTOP)
    time.sleep(12)
    leader.kill(signal.SIGCONT)
    time.sleep(1)
    leader.kill()
    leader = start(*LEAD, *broker)
    wait_until(lambda: "joined" in leader.output, leader)
    Path("go").touch()
    assert leader.wait() == 0, leader.output
    assert is_as_on_one_healthy_worker(start)


@pytest.mark.nightly
@pytest.mark.parametrize(("fault", "cause"), [("kills", "was killed"), ("poisons", "device-side")])
def test_a_client_that_destroys_workers_is_named_and_the_run_goes_on(
    start, broker, monkeypatch, fault, cause
):
    monkeypatch.setenv("FAULT", fault)
    run = start("run", *LEAD[1:], "--workers=2", "--slots=1", *broker)
    assert run.wait() == 0, run.output
    summary = run.summary()
    assert (summary["versions"], summary["updates_counted"]) == (3, 9)
    assert summary["incomplete_versions"] == {"failures": [[1, 3]]}
    assert all(one["failures"] == one["own_failures"] for one in summary["machines"])
    assert cause in str(summary["failed_clients"])
    assert {line for line in trainings() if line.startswith("2")} == {"2 0"}


@pytest.mark.nightly
def test_a_client_that_ends_whole_containers_is_named_and_the_run_goes_on(
    start, broker, monkeypatch, tmp_path, request
):
    # As in a pod: the worker has the process id 1, and Linux kills all other processes with it.
    container = ["unshare", "--map-root-user", "--pid", "--kill-child", "--mount-proc"]
    if subprocess.run(["env", *container, "true"], capture_output=True).returncode:
        pytest.skip(Lack.ROOT)
    monkeypatch.setenv("FAULT", "exits")
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    leader = start(*LEAD, *broker)
    for _ in range(8):
        worker = Started(["worker", "--stay", *broker], tmp_path / "worker.log", container)
        request.addfinalizer(worker.kill)
        wait_until(lambda w=worker: w.process.poll() or leader.process.poll() is not None)
        if leader.process.poll() is not None:
            break
    assert leader.process.poll() == 0, leader.output
    summary = leader.summary()
    assert (summary["versions"], summary["updates_counted"]) == (3, 9)
    assert "was killed" in str(summary["failed_clients"])


@pytest.mark.nightly
def test_only_an_aggregator_of_the_same_federation_replaces_a_living_leader(
    start, broker, monkeypatch
):
    monkeypatch.setenv("FAULT", "waits")
    other = [*broker[:-1], f"{broker[-1]}-other"]
    leader = start(*LEAD, *broker)
    start("worker", *broker)
    wait_until(lambda: "2 1" in trainings(), leader)
    for intruder in (start(*LEAD, *other), start("run", *LEAD[1:], "--clock=real", "--slots=1")):
        assert "run is in use by another aggregator" in refused(intruder)
    assert epoch(Path("run")) == 1
    # When the leader has ended, the run can move
    leader.kill()
    leader.wait()
    Path("go").touch()
    leader = start(*LEAD, *other)
    wait_until(lambda: epoch(Path("run")) == 2, leader)
    # The old federation still has a model of this run
    assert "run is in use by another aggregator" in refused(start(*LEAD, *broker))
    start("worker", *other)
    assert leader.wait() == 0, leader.output
