"""A Flower app on RabbitMQ, whose workers are killed."""

import json
from pathlib import Path

import pytest

from tests.flower.apps import RATE_FOLLOWS_THE_LOSS, write, write_one_number
from tests.integration.processes import Start, Started, verified, wait_for_version
from tests.node import Node

pytest.importorskip("flwr")

pytestmark = [
    pytest.mark.rabbitmq,
    pytest.mark.timeout(400),
    pytest.mark.nightly,
    pytest.mark.extras,
]


def test_an_app_survives_that_each_of_its_two_workers_is_killed(
    start: Start, server: Node, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Given an app's folder on the machine of its two workers
    app, out = write(tmp_path / "killed"), tmp_path / "run"
    monkeypatch.setenv("FLUFFLE_TASK", str(app))
    broker = ("--broker", server.url)

    def worker(name: str) -> Started:
        return start("worker", *broker, "--name", name, "--state", out / "clients", "--stay")

    workers = {name: worker(name) for name in ("a", "b")}
    rounds = ("--run-config", "num-server-rounds=12 pause=0.2")
    leader = start("flower", app, *broker, *rounds, "--out", out, "--json")
    # When first one and then the other is killed, and replaced
    for name, version in (("a", 2), ("b", 5)):
        wait_for_version(out, version, leader)
        workers[name].kill()
        workers[name] = worker(name)
    # Then every round has all of its clients, none counts twice, and the ServerApp gets its result
    assert leader.wait() == 0, leader.output
    summary = leader.summary()
    assert (summary["versions"], summary["updates_counted"]) == (12, 48)
    verified(start, out)
    found = json.loads(leader.output.partition("RESULT ")[2].splitlines()[0])
    assert found["arrays"][0] == pytest.approx([2 * (1 - 0.5**12)], abs=1e-9)
    # And no client has lost or repeated a change of its state
    assert [one["turns"] for one in found["train"].values()] == pytest.approx([*range(1, 13)])


def test_worker_processes_get_the_configuration_that_follows_from_an_evaluation(
    start: Start, server: Node, tmp_path: Path
) -> None:
    # Given an app whose clients overshoot until its server sees a worse loss, and lowers their rate
    app = write_one_number(tmp_path / "follows", RATE_FOLLOWS_THE_LOSS)
    ours = ("aggregation.strategy=fedavg", "experiment.versions=20", "admission.norm_factor=0")
    settings = [word for one in ours for word in ("--set", one)]
    # When Fluffle's strategy trains it in another process
    where = ("--broker", server.url, "--workers", 1, "--out", tmp_path / "run")
    leader = start("flower", app, *where, *settings, "--set", "pause_s=[0.05, 0.05]", "--json")
    # Then the loss stays far below that of the first rate, 3 · 1.5²⁰
    assert leader.wait() == 0, leader.output
    assert leader.summary()["loss"] < 1000
