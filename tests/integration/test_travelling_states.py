"""Any worker can train any client: no counted update begins without the client's state.

The task counts a client's trainings in its state. So the counted updates of each client must report
1, 2, 3, and so on, whatever happens to workers, their folders and the leader.
"""

import json
import shutil
import signal
import sqlite3
from contextlib import ExitStack, closing

import pytest

import fluffle as fl
from tests.broker.users import lines
from tests.integration.processes import PATIENCE_S, verified, version, wait_for_version, wait_until
from tests.integration.releases import RELEASE_0_6, Process, checked_out

pytestmark = [pytest.mark.rabbitmq, pytest.mark.slow]

CLIENTS = 5
TASK = """
import os, time
import numpy as np
from fluffle import ArrayTask

class Counts(ArrayTask):
    def weights(self):
        return {"w": np.zeros(3, np.float32)}

    def client_indices(self, client):
        return np.arange(10)

    def train(self, weights, client, rng, state):
        time.sleep(0.05)
        size = int(os.environ.get("STATE_NUMBERS", 1))
        count = (state or {}).get("count", np.zeros(size, np.float32)) + 1
        return {"w": weights["w"] + 0.01}, 10, {"count": count[-1]}, {"count": count}

    def evaluate(self, weights, state_of=lambda client: {}):
        states = [state_of(str(client)) for client in range(self.clients)]
        return {"trainings": sum(float(state["count"][0]) for state in states if state)}
"""
EXPERIMENT = f"""
experiment = {{versions = 12}}
task = {{name = "counts.py:Counts", clients = {CLIENTS}}}
training = {{keep_state = true}}
aggregation = {{strategy = "fedbuff", quorum = 3, deadline_s = 600.0}}
evaluation = {{every_updates = 9}}
"""
ENDLESS = ("--set", "experiment.versions=100000")


@pytest.fixture
def file(tmp_path, monkeypatch):
    (tmp_path / "counts.py").write_text(TASK)
    (tmp_path / "counts.toml").write_text(EXPERIMENT)
    monkeypatch.setenv("FLUFFLE_TASK", str(tmp_path))
    return tmp_path / "counts.toml"


@pytest.fixture
def where(rabbitmq, federation):
    return "--broker", rabbitmq.url, "--federation", federation


@pytest.fixture
def worker(start, tmp_path):
    """Starts a worker or an evaluator on a machine whose disk is empty."""

    def begin(name, *where):
        shutil.rmtree(tmp_path / name, ignore_errors=True)
        return start(name.partition("-")[0], *where, "--name", name, "--state", tmp_path / name)

    return begin


def counted(out):
    """The client, the worker and the reported count of each counted update, in their order."""
    with closing(sqlite3.connect(f"file:{out / 'ledger.sqlite'}?mode=ro", uri=True)) as db:
        rows = db.execute(
            "SELECT client, worker, metrics FROM updates WHERE version > 0"
            " ORDER BY version, position"
        )
        return [(client, worker, json.loads(text)["count"]) for client, worker, text in rows]


def fresh_starts(out):
    """How many counted updates did not continue the count of their client."""
    last, wrong = {}, 0
    for client, _, count in counted(out):
        wrong += count != last.get(client, 0) + 1
        last[client] = count
    return wrong


def moves(out):
    """How often a client was trained by another worker than before."""
    last, moved = {}, 0
    for client, worker, _ in counted(out):
        moved += last.get(client, worker) != worker
        last[client] = worker
    return moved


def finish(start, aggregator, out, *lead):
    """Stops an endless run, and lets it end three versions later. Returns the last aggregator."""
    aggregator.kill(signal.SIGTERM)
    aggregator.wait()
    last = start(*lead, "--set", f"experiment.versions={version(out) + 3}", "--json")
    assert last.wait() == 0, last.output
    return last


def test_no_state_is_lost_with_a_worker_its_disk_or_the_leader(
    start, worker, file, managed, tmp_path, monkeypatch
):
    # Given states that travel in parts, and users with no more rights than their roles need
    monkeypatch.setenv("STATE_NUMBERS", "1500000")
    managed.sh(lines(tmp_path / "passwords")).check_returncode()

    def as_user(user):
        password = (tmp_path / "passwords" / user).read_text().strip()
        return "--broker", f"amqp://{user}:{password}@127.0.0.1:{managed.tcp_port}/%2F"

    out = tmp_path / "out"
    lead = "aggregator", file, *as_user("aggregator"), "--out", out
    with ExitStack() as stack:
        stack.callback(managed.clear)
        aggregator = start(*lead, *ENDLESS)
        workers = [worker(f"worker-{i}", *as_user("worker")) for i in range(3)]
        worker("evaluator-0", *as_user("evaluator"))
        # When workers are killed and come back without their disks, and the leader is killed
        for victim in range(3):
            wait_for_version(out, max(0, version(out)) + 3, aggregator)
            workers[victim].kill()
            workers[victim].wait()
            workers[victim] = worker(f"worker-{victim}", *as_user("worker"))
            if victim == 1:
                aggregator.kill()
                aggregator.wait()
                aggregator = start(*lead, *ENDLESS)
        summary = finish(start, aggregator, out, *lead).summary()
    # Then every client has continued its count, and the evaluator has seen all of these counts
    assert moves(out) > 0
    assert fresh_starts(out) == 0
    assert summary["lost_states"] is None
    assert summary["metrics"]["trainings"] == summary["updates_counted"]
    # And states are neither the clients' traffic, nor do old ones fill the disk
    assert summary["bytes_up"] < 1_000_000
    assert len(list((out / "weights").glob("state_*"))) <= 2 * CLIENTS
    verified(start, out)
    # And a damaged state is found
    next((out / "weights").glob("state_*")).write_bytes(b"damaged")
    assert "the state of client" in fl.load(out).verify().problems[0]


@pytest.mark.nightly
def test_states_survive_the_leaders_machine(start, worker, file, where, tmp_path):
    outs = [tmp_path / f"host-{number}" / "run" for number in range(2)]
    leads = [("aggregator", file, *where, "--replicate", "--out", out) for out in outs]
    first = start(*leads[0], *ENDLESS)
    workers = [worker(f"worker-{i}", *where) for i in range(2)]
    wait_for_version(outs[0], 1, first)
    second = start(*leads[1], *ENDLESS)
    wait_for_version(outs[1], 5, first, second)
    # When the leader and all workers are lost with their disks
    for process in (first, *workers):
        process.kill()
        process.wait()
    shutil.rmtree(outs[0])
    worker("worker-2", *where)
    wait_for_version(outs[1], version(outs[1]) + 6, second)
    second.kill(signal.SIGTERM)
    second.wait()
    assert "worker-2" in {name for _, name, _ in counted(outs[1])}
    assert fresh_starts(outs[1]) == 0
    verified(start, outs[1])


@pytest.mark.nightly
def test_workers_in_the_runs_folder_send_no_states_and_others_get_theirs(
    start, worker, file, where, tmp_path
):
    out = tmp_path / "out"
    lead = "aggregator", file, *where, "--out", out
    aggregator = start(*lead, *ENDLESS)
    near = start("worker", *where, "--name", "worker-near", "--state", out / "clients")
    worker("evaluator-0", *where)
    wait_for_version(out, 4, aggregator, near)
    assert not list((out / "weights").glob("state_*"))
    worker("worker-far", *where)
    wait_until(lambda: moves(out) >= 2 * CLIENTS, aggregator, near)
    summary = finish(start, aggregator, out, *lead).summary()
    assert fresh_starts(out) == 0
    assert summary["metrics"]["trainings"] == summary["updates_counted"]


@pytest.mark.nightly
def test_workers_that_are_said_to_share_a_folder_send_no_states(start, file, where, tmp_path):
    out = tmp_path / "out"
    aggregator = start("aggregator", file, *where, "--out", out, "--shared-state", "--json")
    for role in ("worker", "worker", "evaluator"):
        start(role, *where, "--state", tmp_path / "shared")
    assert aggregator.wait() == 0, aggregator.output
    assert not list((out / "weights").glob("state_*"))
    assert fresh_starts(out) == 0
    assert aggregator.summary()["metrics"]["trainings"] == 36


@pytest.mark.nightly
def test_no_state_travels_with_noise_and_every_loss_is_counted(
    start, worker, file, where, tmp_path
):
    out = tmp_path / "out"
    noise = "update = [{kind = 'clip', norm = 1.0}, {kind = 'noise', std = 0.001}]"
    file.write_text(EXPERIMENT + noise)
    lead = "aggregator", file, *where, "--out", out, "--set", "evaluation.every_updates=0"
    aggregator = start(*lead, *ENDLESS)
    workers = [worker(f"worker-{i}", *where) for i in range(2)]
    wait_until(lambda: version(out) > 0 and moves(out) > 0, aggregator, *workers)
    last = finish(start, aggregator, out, *lead)
    assert not list((out / "weights").glob("state_*"))
    assert "states stay at the workers, because they would show the aggregator" in last.output
    assert "without its state" in aggregator.output
    lost = fresh_starts(out)
    assert last.summary()["lost_states"] == {"certainly": lost, "perhaps": 0}
    check = start("verify", out)
    assert check.wait() == 1
    assert "trained without the client's state" in check.output
    # The record itself is whole, so it can be copied.
    assert start("backup", out, tmp_path / "copy").wait() == 0


@pytest.mark.nightly
def test_users_without_the_new_rights_go_on_as_before(start, file, managed, tmp_path):
    # Given the users that 0.6.0 has made, and workers that share a folder
    release = checked_out(RELEASE_0_6, tmp_path)
    made = Process(release, tmp_path, "users", "broker", "users", tmp_path / "passwords")
    assert made.process.wait(PATIENCE_S) == 0, made.output

    def as_user(user):
        password = (tmp_path / "passwords" / user).read_text().strip()
        return "--broker", f"amqp://{user}:{password}@127.0.0.1:{managed.tcp_port}/%2F"

    def run(name):
        out = tmp_path / name
        aggregator = start("aggregator", file, *as_user("aggregator"), "--out", out, "--json")
        shared = "--state", tmp_path / "shared"
        evaluator = start("evaluator", *as_user("evaluator"), *shared)
        for _ in range(2):
            start("worker", *as_user("worker"), *shared)
        assert aggregator.wait() == 0, aggregator.output
        assert fresh_starts(out) == 0
        assert aggregator.summary()["metrics"]["trainings"] >= 36
        return aggregator.output + evaluator.output

    with ExitStack() as stack:
        stack.callback(managed.clear)
        managed.sh(made.output).check_returncode()
        assert "may not use the exchange fluffle.states" in run("old")
        managed.ctl("set_permissions", "aggregator", ".*", ".*", ".*")
        assert "cannot fetch the state of a client" in run("half")
