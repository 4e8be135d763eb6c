"""Two runs at once on one broker, and one fleet of workers for both."""

import json
from collections import Counter
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from tests.cli import says
from tests.integration.fleet_project import EXPERIMENT, TASK
from tests.integration.processes import Start, verified
from tests.node import Node

pytestmark = [pytest.mark.rabbitmq, pytest.mark.slow, pytest.mark.timeout(400)]


@pytest.mark.nightly
def test_two_runs_share_one_worker_and_neither_starves(
    start: Start, server: Node, tmp_path: Path
) -> None:
    # Given a run that has ten times as many turns waiting as the other, and users of both
    (tmp_path / "means.py").write_text(TASK)
    runs = {"greedy": (60, 20), "modest": (20, 2)}
    for name, (versions, concurrency) in runs.items():
        (tmp_path / f"{name}.toml").write_text(
            EXPERIMENT.format(name=name, versions=versions, concurrency=concurrency)
        )
    passwords, journal = tmp_path / "passwords", tmp_path / "journal.jsonl"
    who = urlsplit(server.url).netloc.rpartition("@")[0]
    api = server.management_url.replace("://", f"://{who}@")
    says("broker", "users", passwords, "--federation", "greedy,modest", "--api", api)

    def service(role: str, *more: object) -> tuple[object, ...]:
        url = f"amqp://{role}@127.0.0.1:{server.tcp_port}/%2F"
        return role, *more, "--broker", url, "--password-file", passwords / role

    # When one worker of one slot works for both
    leaders = [
        start(
            *service("aggregator", tmp_path / f"{name}.toml"),
            *("--out", tmp_path / name, "--federation", name),
        )
        for name in runs
    ]
    worker = start(
        *service("worker", "--federation", "greedy,modest", "--name", "worker-1"),
        *("--journal", journal, "--task", f"{tmp_path / 'means.py'}:Means"),
    )
    # Then both end well, and the worker leaves after the last of them
    for one in leaders:
        assert one.wait() == 0, (one.output, worker.output)
    assert worker.wait() == 0, worker.output
    for name in runs:
        verified(start, tmp_path / name)
    # And while both had work, the greedy one got no more than a little above its half
    sent = [json.loads(line) for line in journal.read_text().splitlines()]
    whose = [line["update_id"].split("-")[0] for line in sent if line["what"] == "confirmed"]
    first, last = whose.index("modest"), len(whose) - whose[::-1].index("modest")
    both = Counter(whose[first:last])
    assert both["modest"] >= 40
    assert both["greedy"] <= 1.5 * both["modest"], both
