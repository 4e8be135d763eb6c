"""Who is told to stop in the middle of a turn, as Kubernetes does when it scales down."""

import json
import signal
from pathlib import Path

import pytest

from fluffle.broker.admin.private_server import Node
from tests.integration.processes import Start, verified, version, wait_for_version, wait_until

pytestmark = [pytest.mark.rabbitmq, pytest.mark.usefixtures("clouds"), pytest.mark.nightly]

#: A training says that it has begun, and then waits for the test.
HELD = """
import time
from pathlib import Path

from clouds import Slow

class Held(Slow):
    def train(self, weights, client, rng, state):
        Path(__file__).with_name("began").touch()
        while not Path(__file__).with_name("go").exists():
            time.sleep(0.05)
        return super().train(weights, client, rng, state)
"""
#: Turns of some seconds.
EXPERIMENT = """
[experiment]
name = "leaving"
versions = 1000000
[task]
name = "held.py:Held"
clients = 2
parameters = {seconds = 2.0}
[aggregation]
quorum = 1
[evaluation]
every_updates = 0
"""


def test_a_worker_that_is_scaled_away_in_a_turn_finishes_it_and_takes_no_other(
    start: Start, rabbitmq: Node, federation: str, tmp_path: Path
) -> None:
    def noted(what: str) -> list[str]:
        text = journal.read_text() if journal.exists() else ""
        lines = [json.loads(line) for line in text.splitlines()]
        return [line["update_id"] for line in lines if line["what"] == what]

    # Given a run, and a worker of one slot that is in a turn
    file, out, journal = (tmp_path / name for name in ("experiment.toml", "out", "journal"))
    file.write_text(EXPERIMENT)
    (tmp_path / "held.py").write_text(HELD)
    where = ("--broker", rabbitmq.url, "--federation", federation)
    aggregator = start("aggregator", file, *where, "--out", out)
    worker = start("worker", *where, "--stay", "--slots=1", "--journal", journal)
    wait_until((tmp_path / "began").exists, aggregator, worker)
    sent = noted("sending")
    # When it is told to stop
    worker.kill(signal.SIGTERM)
    (tmp_path / "go").touch()
    # Then it leaves, and what it was at is sent, and no other
    assert worker.wait() == 0, worker.output
    assert noted("confirmed") == noted("sending")
    assert len(noted("sending")) == len(sent) + 1
    # And it counts
    other = start("worker", *where, "--slots=1")
    wait_for_version(out, version(out) + 1, aggregator, other)
    aggregator.kill(signal.SIGTERM)
    aggregator.wait()
    verified(start, out)
