"""A run outlives its private RabbitMQ node."""

import signal
from pathlib import Path

import psutil
import pytest

from fluffle.broker.admin.private_server import find_server
from tests.integration.processes import Start, wait_for_version

TASK = """
import time
from pathlib import Path

import numpy as np
from fluffle import ArrayTask


class Waits(ArrayTask):
    def weights(self):
        return {"w": np.zeros(1, np.float32)}

    def train(self, weights, client, rng, state):
        while weights["w"][0] > 1.5 and not Path(__file__).with_name("killed").exists():
            time.sleep(0.05)
        return {"w": weights["w"] + 1}, 10, {}, None

    def evaluate(self, weights):
        return {"loss": 1.0}
"""
EXPERIMENT = """
experiment = {versions = 4}
task = {name = "waits.py:Waits", clients = 2}
participation = {mode = "cohort"}
aggregation = {strategy = "fedavg", quorum = 2}
"""


@pytest.mark.nightly
@pytest.mark.rabbitmq
def test_a_killed_node_starts_again_and_the_run_finishes(start: Start, tmp_path: Path) -> None:
    find_server()  # without one, the test is skipped
    killed = tmp_path / "killed"
    (tmp_path / "waits.py").write_text(TASK)
    (tmp_path / "waits.toml").write_text(EXPERIMENT)
    out = tmp_path / "out"
    run = start("run", tmp_path / "waits.toml", "--broker", "local", "--out", out, "--json")
    wait_for_version(out, 2, run)
    children = psutil.Process(run.process.pid).children(recursive=True)
    (server,) = (one for one in children if one.name().startswith("beam"))
    server.send_signal(signal.SIGKILL)
    killed.touch()
    assert run.wait() == 0, run.output
    assert run.summary()["updates_counted"] == 8
    assert run.output.count("The private RabbitMQ node has ended, and starts again.") == 1
