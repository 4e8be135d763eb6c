"""kill -9 in the middle of models and updates that the broker takes in parts only."""

import random
import time
from pathlib import Path

import pytest

from tests.chaos import independent_checker
from tests.integration.processes import Start, verified, version, wait_for_version
from tests.node import Node

pytestmark = [pytest.mark.rabbitmq, pytest.mark.slow]

#: 1.2 MB, which are twelve parts.
TASK = """
import numpy as np
from fluffle import ArrayTask

class Plain(ArrayTask):
    def weights(self):
        return {"w": np.zeros(300_000, np.float32)}
    def train(self, weights, client, rng, state):
        weights["w"] += rng.normal(size=300_000).astype(np.float32)
        return weights, 10, {"loss": 1.0}, None
    def evaluate(self, weights):
        return {"loss": 1.0}
"""
EXPERIMENT = """
[experiment]
versions = 25
[task]
name = "plain.py:Plain"
clients = 6
[aggregation]
quorum = 3
keep_updates = true
[evaluation]
every_updates = 0
"""


@pytest.mark.nightly
def test_whoever_is_killed_between_two_parts_nothing_is_lost_or_counted_twice(
    start: Start, tmp_path: Path
) -> None:
    (tmp_path / "plain.py").write_text(TASK)
    (tmp_path / "plain.toml").write_text(EXPERIMENT)
    task = f"{tmp_path}/plain.py:Plain"
    out, journals = tmp_path / "out", [tmp_path / f"{i}.jsonl" for i in range(2)]
    with Node(settings={"max_message_size": "100000"}) as node:
        where = ("--broker", node.url)
        lead = ("aggregator", tmp_path / "plain.toml", *where, "--out", out, "--json")
        work = [
            ("worker", *where, "--name", f"worker-{i}", "--journal", journal, "--task", task)
            for i, journal in enumerate(journals)
        ]
        aggregator, workers = start(*lead), [start(*one) for one in work]
        # Given a run whose aggregator and one of whose workers are killed again and again
        rng = random.Random(7)
        for _ in range(4):
            wait_for_version(out, version(out) + 2, aggregator, *workers)
            time.sleep(rng.uniform(0, 0.2))
            for one in (aggregator, workers[0]):
                one.kill()
                one.wait()
            aggregator, workers[0] = start(*lead), start(*work[0])
        # When it comes to its end
        assert aggregator.wait() == 0, aggregator.output
        for worker in workers:
            assert worker.wait() == 0, worker.output
        # Then the ledger holds, every version can be made again, and a checker finds no fault
        verified(start, out, "--replay", *where)
        assert (
            independent_checker.doubts(
                out, journals, independent_checker.in_queues(node.url, "fluffle"), False
            )
            == []
        )
