"""Traces of turns over real processes and a real broker, as a collector receives them."""

import signal
import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from fluffle.broker.admin.private_server import Node
from fluffle.broker.rabbitmq.broker import RabbitMQBroker
from fluffle.schemas import Assignment
from tests.collector import Collector, Received, collecting
from tests.integration.processes import Start, verified, version, wait_for_version, wait_until
from tests.toy import TASK

pytestmark = [pytest.mark.rabbitmq, pytest.mark.slow]
pytest.importorskip("opentelemetry.exporter.otlp", reason="the extra traces is not installed")

#: Clients 0 and 1 train for as long as it takes, the first time that they are asked.
PATIENT = """
    seeds_generators = False  # otherwise the first training would run alone

    def train(self, weights, client, rng, state):
        import time
        from pathlib import Path

        here, client = Path(__file__).parent, str(client)
        time.sleep(0.05)
        if client in "01" and not (here / f"began-{client}").exists():
            (here / f"began-{client}").touch()
            while not (here / f"go-{client}").exists():
                time.sleep(0.05)
        return self.train_at_once(weights, client, rng, state)

    def train_at_once("""

EXPERIMENT = """
[experiment]
name = "traced"
versions = 1000000
[task]
name = "clouds.py:Clouds"
clients = 6
[participation]
concurrency = 3
assignment_deadline_s = 15.0
[aggregation]
quorum = 1
max_staleness = 0
deadline_s = 60.0
[evaluation]
every_updates = 0
"""


def write(folder: Path) -> Path:
    (folder / "clouds.py").write_text(TASK.replace("\n    def train(", PATIENT, 1))
    (folder / "traced.toml").write_text(EXPERIMENT)
    return folder / "traced.toml"


def rows(folder: Path, query: str) -> list[Any]:
    uri = f"file:{folder / 'ledger.sqlite'}?mode=ro"
    with closing(sqlite3.connect(uri, uri=True)) as db:
        return db.execute(query).fetchall()


def root_of(spans: list[Received]) -> Received:
    """The turn's own span, to which all others lead."""
    (root,) = [span for span in spans if not span.parent]
    ids = {span.id for span in spans}
    assert root.name == "turn"
    assert all(span.parent in ids for span in spans if span.parent)
    return root


@pytest.fixture
def collector(monkeypatch: pytest.MonkeyPatch) -> Any:
    with collecting() as collector:
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", collector.endpoint)
        monkeypatch.setenv("OTEL_BSP_SCHEDULE_DELAY", "200")
        yield collector


@pytest.mark.nightly
def test_a_turn_is_one_trace_over_both_processes_and_says_what_became_of_it(
    start: Start, rabbitmq: Node, federation: str, tmp_path: Path, collector: Collector
) -> None:
    # Given a run where one client is slow, and another slower than a turn may be
    out, file = tmp_path / "out", write(tmp_path)
    where = ("--broker", rabbitmq.url, "--federation", federation)
    aggregator = start("aggregator", file, *where, "--out", out)
    worker = start("worker", *where, "--slots", 3, "--task", f"{tmp_path / 'clouds.py'}:Clouds")
    both = (aggregator, worker)
    wait_until(lambda: all((tmp_path / f"began-{c}").exists() for c in "01"), *both)
    # When the slow one answers after versions that do not want it any more, and the slower one
    # after its turn was given up
    wait_for_version(out, version(out) + 3, *both)
    (tmp_path / "go-1").touch()
    stale = "SELECT 1 FROM rejections WHERE reason = 'too_stale' AND message_id "
    wait_until(lambda: rows(out, stale + "LIKE '%:1'"), *both)
    wait_until(lambda: rows(out, "SELECT 1 FROM dropouts"), *both)
    (tmp_path / "go-0").touch()
    wait_until(lambda: rows(out, stale + "IN (SELECT assignment_id FROM dropouts)"), *both)
    wait_for_version(out, version(out) + 3, *both)
    aggregator.kill(signal.SIGTERM)
    assert aggregator.wait() == 130, aggregator.output
    worker.kill(signal.SIGTERM)
    assert worker.wait() == 0, worker.output

    # Then every turn is one connected trace
    traces = collector.traces()
    turns = {
        (root := root_of(spans)).attributes["turn"]: (root, spans) for spans in traces.values()
    }
    assert len(turns) == len(traces)
    # And those that the ledger counts say in which version they count, and how they got there
    counted = rows(out, "SELECT turn, client, version FROM updates WHERE version IS NOT NULL")
    assert len(counted) > 6
    for turn, client, made in counted:
        root, spans = turns[turn]
        assert root.attributes["disposition"] == "counted"
        assert (root.attributes["client"], root.attributes["version"]) == (client, made)
        names = [(span.service.removeprefix("fluffle-"), span.name) for span in spans]
        told = {
            *(("aggregator", "turn"), ("aggregator", "publish assignment")),
            *(("worker", "wait in queue"), ("worker", "work"), ("worker", "submit")),
            *(("aggregator", "wait in queue"), ("aggregator", "fold")),
            ("aggregator", "wait in buffer"),
        }
        trained = {("worker", one) for one in ("wait for model", "train", "encode")}
        assert set(names) == told | (trained if turn else {("worker", "initialise")})
        assert len(names) == len(set(names))
        assert all(span.start <= span.end for span in spans)
    # And the slow one's was rejected, the slower one's a dropout, whose late answer is there
    of_client = {
        client: [(r, s) for r, s in turns.values() if r.attributes["client"] == client]
        for client in "01"
    }
    said = [r.attributes for r, _ in of_client["1"]]
    assert any((a["disposition"], a.get("reason")) == ("rejected", "too_stale") for a in said)
    ((_, spans),) = [(r, s) for r, s in of_client["0"] if r.attributes["disposition"] == "dropout"]
    (fold,) = [span for span in spans if span.name == "fold"]
    assert (fold.attributes["outcome"], fold.attributes["reason"]) == ("rejected", "too_stale")
    # And those that were open at the end say so
    kinds = {root.attributes["disposition"] for root, _ in turns.values()}
    assert kinds == {"counted", "rejected", "dropout", "stopped"}
    verified(start, out)


@pytest.mark.nightly
@pytest.mark.parametrize("on", [True, False])
def test_a_message_tells_of_its_trace_where_there_is_one_and_else_is_as_ever(
    start: Start, rabbitmq: Node, federation: str, tmp_path: Path, collector: Collector, on: bool,
    monkeypatch: pytest.MonkeyPatch,
) -> None:  # fmt: skip
    # Given an aggregator that traces, or does not
    if not on:
        monkeypatch.delenv("OTEL_EXPORTER_OTLP_ENDPOINT")
    where = ("--broker", rabbitmq.url, "--federation", federation)
    start("aggregator", write(tmp_path), *where, "--out", tmp_path / "out")
    # When somebody takes a turn
    broker = RabbitMQBroker(rabbitmq.url, federation, "looker", connect_timeout_s=30.0)
    port = broker.worker("looker", 1)
    delivery = port.receive_assignment(60.0)
    port.close()
    # Then two headers are the trace's, and nothing else is other than without
    assert delivery is not None
    assignment = delivery.envelope.message()
    assert isinstance(assignment, Assignment)
    headers = dict(delivery.envelope.headers)
    told = {"traceparent", "trace_sent_us"} & headers.keys()
    assert told == ({"traceparent", "trace_sent_us"} if on else set())
    told |= {"experiment", "task_sha256", "plain_task_sha256"}  # the task of version 0
    assert headers.pop("only_for") == "*"
    assert {k: v for k, v in headers.items() if k not in told} == assignment.headers()


def test_where_it_is_a_secret_who_was_drawn_nothing_is_traced(
    start: Start, tmp_path: Path, collector: Collector
) -> None:
    # Given a run whose cohorts are drawn by a secret
    file = write(tmp_path)
    secret = """
    [experiment]
    versions = 2
    [task]
    name = "clouds.py:Clouds"
    clients = 6
    [participation]
    mode = "cohort"
    sampling_rate = 0.5
    [privacy]
    clip_norm = 1.0
    noise_multiplier = 1.0
    sampling = "poisson"
    [aggregation]
    strategy = "fedavg"
    weighting = "uniform"
    """
    file.write_text(secret)
    # When its aggregator is asked for traces
    done = start("aggregator", file, "--broker", "amqp://127.0.0.1:1", "--out", tmp_path / "out")
    # Then it refuses, before there is a run folder
    assert done.wait() == 2
    (line,) = done.output.strip().splitlines()
    assert "privacy.sampling keeps the selection of clients secret" in line
    assert not (tmp_path / "out").exists()
