"""``fluffle watch``: what its page is sent, and whom it answers."""

import http.client
import json
import shutil
import socket
import sqlite3
import threading
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from typer.testing import CliRunner

from fluffle.aggregator.ledger import reader
from fluffle.aggregator.ledger.writer import Ledger
from fluffle.broker import Envelope
from fluffle.commands.app import app
from fluffle.monitor.live.broker_reader import BrokerReader
from fluffle.monitor.live.run_discovery import RunDiscovery
from fluffle.monitor.live.run_snapshot import BARS, POINTS, REASONS, ROWS, RunReading
from fluffle.monitor.live.server import LiveServer
from fluffle.schemas import Evaluation, Event, Experiment, UserError
from fluffle.schemas.wire.run_status import LIVE, RunStatus
from tests.aggregator.ledger.records import made, opened, update_record
from tests.aggregator.scripted import Federation
from tests.monitor.crowded_run import write_crowd
from tests.runs import RUN, write_run


@pytest.fixture
def server(tmp_path: Path) -> Iterator[LiveServer]:
    """Serves the folder ``runs``, which is empty at first."""
    (tmp_path / "runs").mkdir()
    one = LiveServer(RunDiscovery([tmp_path / "runs"]), 0)
    thread = threading.Thread(target=one.serve, daemon=True)
    thread.start()
    yield one
    one.end()
    thread.join(30)
    assert not thread.is_alive()


def ask(server: LiveServer, path: str, **more: str) -> http.client.HTTPResponse:
    connection = http.client.HTTPConnection(server.url.removeprefix("http://"), timeout=60)
    connection.request(more.pop("method", "GET"), path, headers=more)
    return connection.getresponse()


def first_event(server: LiveServer, path: str = "/events") -> dict[str, object]:
    with closing(ask(server, path)) as answer:
        return dict(json.loads(answer.readline().removeprefix(b"data: ")))


def test_a_run_is_told_as_its_ledger_has_it(tmp_path: Path) -> None:
    run = RunReading(write_run(tmp_path / "run"), "run").look()
    assert run is not None
    assert (run["status"], run["version"], run["of_versions"]) == ("finished", 2, 100)
    assert (run["counted"], run["dropouts"], run["failures"]) == (5, 1, 1)
    assert run["rejected"] == [["late", 2], ["too stale", 1]]
    assert run["staleness"] == [3, 2]
    assert run["curves"][0] == {
        "shown": [2, 20.0, 0.75],
        "name": "accuracy",
        "points": [[0, 1.0, 0.125], [1, 10.0, 0.5], [2, 20.0, 0.75]],
    }
    assert [(one["client"], one["version"]) for one in run["recent"]][:2] == [("2", 2), ("0", 2)]
    assert {one["name"]: one["updates"] for one in run["workers"]} == {"w1": 4, "w2": 1}
    assert run["failed"][0][:3] == ["4", "w1", "no data"]


def test_the_timeline_has_each_clients_updates_and_losses(tmp_path: Path) -> None:
    run = RunReading(write_run(tmp_path / "run"), "run").look()
    assert run is not None
    assert run["timeline"]["versions"] == [[0, 1.0], [1, 10.0], [2, 20.0]]
    rows = {one["name"]: sorted(one["updates"]) + one["lost"] for one in run["timeline"]["clients"]}
    assert rows == {
        "0": [[0, 1, 0, None], [0, 2, 1, None], [1, 2, 0, None]],
        "1": [[0, 1, 0, None]],
        "2": [[0, 2, 1, None]],
        "3": [[2, "dropout"]],
        "4": [[2, "failure"]],
    }
    assert run["mean_staleness"] == 0.4


def test_the_staleness_is_that_of_the_counted_updates(tmp_path: Path) -> None:
    with closing(opened(tmp_path)) as ledger:
        ledger.make_version(made(0), {}, 1.0, keep=3)
        ledger.make_version(made(1, update_record(1)), {}, 2.0, keep=3)
        ledger.finish("finished", "", [update_record(2, staleness=1)], {}, 3.0)
    run = RunReading(tmp_path, "run").look()
    assert run is not None
    assert (run["counted"], run["staleness"], run["mean_staleness"]) == (1, [1], 0.0)


def test_the_timeline_of_simulated_cohorts_says_when_a_client_answered(tmp_path: Path) -> None:
    folder = write_run(tmp_path / "run", clock="virtual", participation={"mode": "cohort"})
    run = RunReading(folder, "run").look()
    assert run is not None
    assert run["timeline"]["clients"][1]["updates"] == [[0, 1, 0, 8.0]]


def test_what_is_added_later_is_what_one_look_would_have_seen(tmp_path: Path) -> None:
    # Given a run that is looked at after each of its versions
    began = Federation(tmp_path / "run", aggregation={"quorum": 2}, experiment={"versions": 50})
    reading = RunReading(tmp_path / "run", "run")
    seen = []
    for _ in range(3):
        began.answer(2)
        seen.append(reading.look())
    # Then it has moved, and the last look is that of somebody who has just come
    versions = [run["version"] for run in seen if run is not None]
    assert versions == sorted(set(versions))
    assert len(versions) == 3
    assert seen[-1] == RunReading(tmp_path / "run", "run").look()


def test_the_last_versions_test_examples_are_shown_to_who_has_watched(tmp_path: Path) -> None:
    # Given a run whose version 1 was measured on validation examples, as somebody has seen
    folder = write_run(tmp_path / "run", metrics={1: {"validation_accuracy": 0.5}})
    reading = RunReading(folder, "run")
    reading.look()
    # When it turns out to be the last, and is measured again
    metrics = {"validation_accuracy": 0.5, "accuracy": 0.25}
    with closing(Ledger(folder)) as ledger:
        ledger.lead()
        ledger.record_evaluation(
            Evaluation(run=RUN, version=1, worker="e", metrics=metrics, examples=9), 30.0
        )
    # Then both are there
    run = reading.look()
    assert run is not None
    assert [one["name"] for one in run["curves"]] == ["validation_accuracy", "accuracy"]


def shown(folder: Path) -> RunStatus:
    """What the aggregator of a new run in this folder shows to onlookers."""
    led = Federation(folder)
    assert led.service.leader is not None
    return led.service.leader.status.now()


def test_an_onlooker_hears_of_the_last_versions_test_examples(tmp_path: Path) -> None:
    # Given an onlooker who has seen a version as it was measured on validation examples
    seen = shown(tmp_path / "run")
    onlooker = BrokerReader("amqp://onlooker:word@localhost")
    for elapsed_s, metrics in (
        (3.0, {"validation_loss": 0.5}),
        (4.0, {"validation_loss": 0.5, "loss": 0.25}),
    ):
        more = {"evaluated_version": 1, "elapsed_s": elapsed_s, "metrics": metrics}
        onlooker._show(seen.model_copy(update=more), True)
    # Then what was measured last is there, at the time when the version was measured first
    points = {one["name"]: one["points"] for one in onlooker.look()["curves"]}
    assert points == {"validation_loss": [[1, 3.0, 0.5]], "loss": [[1, 3.0, 0.25]]}


def test_an_onlookers_curves_go_on_however_long_it_watches(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Given an onlooker that has room for eight points
    monkeypatch.setattr("fluffle.monitor.live.broker_reader._MAX_POINTS", 8)
    seen = shown(tmp_path / "run")
    onlooker = BrokerReader("amqp://onlooker:word@localhost")
    # When a hundred versions are evaluated
    for version in range(100):
        more = {"evaluated_version": version, "elapsed_s": 1.0, "metrics": {"loss": 0.5}}
        onlooker._show(seen.model_copy(update=more), True)
    # Then the curve goes from the first to the last
    (curve,) = onlooker.look()["curves"]
    versions = [version for version, *_ in curve["points"]]
    assert (versions[0], versions[-1]) == (0, 99)
    assert 4 < len(versions) <= 8


def test_what_the_leader_has_in_its_hands_is_shown_while_it_has(tmp_path: Path) -> None:
    # Given a leader with two updates in its buffer
    led = Federation(tmp_path / "run", aggregation={"quorum": 3}, experiment={"versions": 50})
    assert led.service.coordinator is not None
    event = Event(run=led.service.coordinator.run, kind="joined", worker="worker-1", slots=4)
    led.worker.emit(Envelope.of(event))
    led.answer(1)
    led.answer(2)
    # When it has been at it for a second
    while not (tmp_path / "run" / LIVE).exists():
        led.settle()
        time.sleep(0.01)
    run = RunReading(tmp_path / "run", "run").look()
    # Then these are seen, though the ledger knows of neither
    assert run is not None
    assert (run["counted"], run["buffered"]) == (0, 0)
    live = run["live"]
    assert (live["filled"], live["goal"], live["in_flight"], live["concurrency"]) == (2, 3, 6, 8)
    assert live["depths"]["assignments"]["ready"] == 6
    assert len(live["turns"]) == 6
    assert [(one["name"], one["slots"]) for one in run["workers"]] == [("worker-1", 4)]
    # And what is of another run, or nonsense, or no longer there, is not
    for text in ('{"run_id": "run"}', "\0", '{"at": 1e999}', "[" * 100_000):
        (tmp_path / "run" / LIVE).write_text(text)
        again = RunReading(tmp_path / "run", "run").look()
        assert again is not None
        assert again["live"] is None
    led.die()
    assert not (tmp_path / "run" / LIVE).exists()


def test_runs_are_found_at_both_depths(tmp_path: Path) -> None:
    write_run(tmp_path / "runs" / "first")
    write_run(tmp_path / "runs" / "experiments" / "mnist.toml")
    state = RunDiscovery([tmp_path / "runs"]).state(None)
    assert {run["label"] for run in state["runs"]} == {"first", "experiments/mnist.toml"}


def test_another_run_in_the_same_folder_begins_anew(tmp_path: Path) -> None:
    reading = RunReading(write_run(tmp_path / "run"), "run")
    assert reading.look() is not None
    write_run(tmp_path / "other", losses=False, metrics={})
    (tmp_path / "run").rename(tmp_path / "away")
    assert reading.look() is not None  # what was there last
    Ledger(tmp_path / "run", durable=False).close()
    ledger = Ledger(tmp_path / "run", durable=False)
    ledger.open_run(Experiment.model_validate({"task": {"clients": 5}}), "second", 2, "real")
    ledger.lead()
    ledger.close()
    run = reading.look()
    assert run is not None
    assert (run["run_id"], run["counted"], run["workers"], run["curves"]) == ("second", 0, [], [])


def test_a_crowd_makes_no_larger_events(tmp_path: Path) -> None:
    run = RunReading(write_crowd(tmp_path / "run"), "run").look()
    assert run is not None
    # allow_nan: what is no number is null, or a browser could not read it
    assert len(json.dumps(run, allow_nan=False)) < 64_000
    assert [len(curve["points"]) for curve in run["curves"]] == [POINTS] * 4
    assert run["curves"][0]["points"][-1][0] == 499
    assert run["curves"][1]["name"] == "loss"
    assert run["curves"][1]["points"][0][2] is None
    assert len(run["staleness"]) == BARS
    assert sum(run["staleness"]) == run["counted"] == 998
    assert (len(run["workers"]), len(run["recent"]), len(run["rejected"])) == (ROWS, ROWS, REASONS)
    assert (run["workers_more"], run["rejected_more"]) == (998 - ROWS, 50 - REASONS)
    # And whoever led it has closed its ledger before the end
    assert run["status"] == "stopped"


@pytest.mark.slow
def test_a_further_look_costs_no_more_in_a_long_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Given a counter of SQLite's steps
    steps, connect = [0], reader._open

    def counted(file: Path) -> sqlite3.Connection:
        db = connect(file)
        db.set_progress_handler(lambda: steps.__setitem__(0, steps[0] + 1), 10)
        return db

    monkeypatch.setattr(reader, "_open", counted)
    # When a short run and a long one are looked at, and again after they have changed
    costs = []
    for versions in (40, 400):
        folder = write_crowd(tmp_path / str(versions), versions=versions)
        reading = RunReading(folder, "run")
        with closing(Ledger(folder, durable=False)) as ledger:
            ledger.lead()
            reading.look()
            ledger.record_rejection("another", "", "late")
        steps[0] = 0
        run = reading.look()
        assert run is not None
        assert (run["epoch"], run["counted"]) == (2, 2 * versions - 2)
        costs.append(steps[0])
    # Then the second look is as cheap in the long run
    short, long = costs
    assert 0 < long < 1.5 * short


@pytest.mark.slow
def test_runs_are_found_as_they_come_and_the_newest_is_shown(
    server: LiveServer, tmp_path: Path
) -> None:
    assert first_event(server)["run"] is None
    write_run(tmp_path / "runs" / "one")
    write_run(tmp_path / "runs" / "two")
    state = RunDiscovery([tmp_path / "runs"]).state("one")
    assert sorted(run["label"] for run in state["runs"]) == ["one", "two"]
    assert state["run"]["label"] == "one"
    # Nobody can ask for another folder by a name
    assert RunDiscovery([tmp_path / "runs" / "one"]).state("../two")["run"] is None


def test_the_chosen_run_stays_whichever_runs_come(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("fluffle.monitor.live.run_discovery.MAX_RUNS", 2)
    monkeypatch.setattr("fluffle.monitor.live.run_discovery._FRESH_S", 0.0)
    runs = RunDiscovery([tmp_path])
    write_run(tmp_path / "a" / "same", losses=False)
    (label,) = [run["label"] for run in runs.state(None)["runs"]]
    for name in ("b/same", "same", "other"):
        write_run(tmp_path / name)
        runs.state(None)  # another page
        assert runs.state(label)["run"]["dropouts"] == 0


def test_a_run_that_goes_back_to_a_checkpoint_is_read_again(tmp_path: Path) -> None:
    reading = RunReading(write_crowd(tmp_path / "run", clients=4, versions=9), "run")
    reading.look()
    shutil.rmtree(tmp_path / "run")
    write_crowd(tmp_path / "run", clients=4, versions=5)
    assert reading.look() == RunReading(tmp_path / "run", "run").look()


@pytest.mark.slow
def test_only_who_asks_for_this_machine_is_answered_and_nothing_can_be_sent(
    server: LiveServer,
) -> None:
    port = server.url.rpartition(":")[2]
    for path in ("/", "/page.css", "/page.js"):
        answer = ask(server, path)
        assert answer.status == 200
        assert answer.read()
        assert "default-src 'none'" in answer.headers["Content-Security-Policy"]
    assert ask(server, "/", Host=f"localhost:{port}").status == 200
    # A name of somebody's that points here
    for path in ("/", "/events"):
        assert ask(server, path, Host=f"rebound.example:{port}").status == 400
    assert ask(server, "/", method="POST").status == 405
    assert ask(server, "/../pyproject.toml").status == 404


def test_what_a_user_can_get_wrong_is_one_line(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    result = CliRunner().invoke(app, ["watch", str(tmp_path / "file")])
    assert isinstance(result.exception, UserError)
    assert "is a file" in str(result.exception)
    result = CliRunner().invoke(app, ["watch", str(tmp_path), "--broker", "localhost"])
    assert "URL must look like amqp://" in str(result.exception)
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        with pytest.raises(UserError, match="Choose another --port"):
            LiveServer(RunDiscovery([tmp_path]), taken.getsockname()[1])


def test_a_turn_keeps_its_age_when_its_time_begins_again(tmp_path: Path) -> None:
    run = Federation(tmp_path / "run")
    run.answer(1)
    coordinator = run.service.coordinator
    first, *_ = coordinator.turns.open.values()
    run.now += 28
    coordinator.turns.prolong(first, run.now)
    turns = run.service.leader.status.now().turns
    assert {turn.for_s for turn in turns} == {28}
    run.die()
