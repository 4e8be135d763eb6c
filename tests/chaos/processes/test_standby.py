"""Two aggregators on one host and one run folder: one leads, the other takes over."""

import re
import signal
import sqlite3
import time
from contextlib import closing
from pathlib import Path

import pytest

from fluffle.broker.admin.private_server import Node
from fluffle.commands.summary import STOPPED
from fluffle.schemas import MayPass
from tests.chaos.processes.fault_injector import HEARTBEAT_S
from tests.chaos.processes.standby_experiment import EXPERIMENT
from tests.integration.processes import (
    Start,
    Started,
    epoch,
    verified,
    version,
    wait_for_version,
    wait_until,
)

pytestmark = [pytest.mark.rabbitmq, pytest.mark.slow, pytest.mark.usefixtures("clouds")]


Pair = tuple[Started, Started]


@pytest.fixture
def out(tmp_path: Path) -> Path:
    return tmp_path / "out"


@pytest.fixture
def where(rabbitmq: Node, federation: str) -> tuple[str, ...]:
    url = f"{rabbitmq.url}?heartbeat={HEARTBEAT_S}"
    return ("--broker", url, "--federation", federation)


@pytest.fixture
def aggregator(start: Start, tmp_path: Path, out: Path, where: tuple[str, ...]) -> Start:
    """Starts one, the same every time."""
    file = tmp_path / "experiment.toml"
    file.write_text(EXPERIMENT)
    return lambda *more: start("aggregator", file, "--out", out, *where, *more)


@pytest.fixture
def pair(start: Start, aggregator: Start, out: Path, where: tuple[str, ...]) -> Pair:
    """A leader at work with a worker, and a standby that says that it is one."""
    leader = aggregator()
    worker = start("worker", *where, "--slots", 2)
    wait_for_version(out, 2, leader, worker)
    standby = aggregator()
    wait_until(lambda: "Another aggregator leads" in standby.output, leader, standby)
    return leader, standby


def finish(aggregator: Start, start: Start, leading: Started, out: Path) -> None:
    """The run ends well after a version or two more, and the ledger holds."""
    leading.kill(signal.SIGTERM)
    assert leading.wait() == STOPPED, leading.output
    last = aggregator("--set", f"experiment.versions={version(out) + 2}")
    assert last.wait() == 0, last.output
    verified(start, out)


def test_a_standby_takes_over_from_a_leader_that_was_killed(
    start: Start, aggregator: Start, pair: Pair, out: Path
) -> None:
    # Given a leader and a standby
    leader, standby = pair
    before = epoch(out)
    # When the leader is killed
    leader.kill()
    leader.wait()
    killed = time.monotonic()
    at = version(out)
    # Then the standby leads, and makes the next version
    wait_until(lambda: epoch(out) > before, standby)
    led_s = time.monotonic() - killed
    wait_for_version(out, at + 1, standby)
    made_s = time.monotonic() - killed
    print(f"after the SIGKILL: a new leader {led_s:.1f} s, its first version {made_s:.1f} s")
    finish(aggregator, start, standby, out)


@pytest.mark.nightly
def test_who_has_another_folder_does_not_take_the_workers_of_a_leader_that_was_killed(
    start: Start, aggregator: Start, where: tuple[str, ...], tmp_path: Path, out: Path
) -> None:
    # Given a leader at work, and by mistake a second aggregator with a folder of its own
    leader, worker = aggregator(), start("worker", *where, "--slots", 2)
    wait_for_version(out, 2, leader, worker)
    other = start("aggregator", tmp_path / "experiment.toml", "--out", tmp_path / "other", *where)
    wait_until(lambda: "Another aggregator leads" in other.output, leader, other)
    # When the leader is killed
    leader.kill()
    leader.wait()
    # Then the second one ends with a line that says what to do
    assert other.wait() == 2, other.output
    last = other.output.strip().splitlines()[-1]
    assert "has not finished its run" in last
    assert "start the aggregator that has its folder" in last
    # And the run goes on with its worker
    again = aggregator()
    wait_for_version(out, version(out) + 1, again, worker)
    finish(aggregator, start, again, out)


@pytest.mark.nightly
def test_a_stopped_leader_that_wakes_up_changes_nothing_and_leaves(
    start: Start, aggregator: Start, pair: Pair, out: Path
) -> None:
    # Given a leader that stands still until the broker gives it up
    leader, standby = pair
    before = epoch(out)
    leader.kill(signal.SIGSTOP)
    wait_until(lambda: epoch(out) > before, standby)
    wait_for_version(out, version(out) + 2, standby)
    # When it wakes up
    leader.kill(signal.SIGCONT)
    # Then it leaves with one line, and may be started again
    assert leader.wait() == MayPass.exit_code, leader.output
    last = leader.output.strip().splitlines()[-1]
    assert re.match(r"fluffle: Another aggregator now leads the run in .*Nothing is lost", last)
    assert "Traceback" not in leader.output
    # And every version since is the other's
    with closing(sqlite3.connect(out / "ledger.sqlite")) as db:
        epochs = [e for (e,) in db.execute("SELECT epoch FROM versions ORDER BY version")]
    assert epochs == sorted(epochs)
    assert set(epochs) == {before, before + 1}
    wait_for_version(out, version(out) + 1, standby)
    assert epoch(out) == before + 1
    finish(aggregator, start, standby, out)


@pytest.mark.nightly
def test_sigterm_while_the_ledger_is_locked(
    start: Start, aggregator: Start, where: tuple[str, ...], out: Path
) -> None:
    # Given a run whose ledger somebody else has locked
    leader, worker = aggregator(), start("worker", *where, "--slots", 2)
    wait_for_version(out, 1, leader, worker)
    leader.kill()
    leader.wait()
    with closing(sqlite3.connect(out / "ledger.sqlite", isolation_level=None, timeout=60)) as db:
        db.execute("BEGIN IMMEDIATE")
        waiting = aggregator()
        wait_until(lambda: "uses the ledger" in waiting.output, waiting)
        # When the aggregator that waits for it is told to stop, then that is no mistake
        waiting.kill(signal.SIGTERM)
        assert waiting.wait() == STOPPED, waiting.output


@pytest.mark.nightly
def test_a_standby_waits_for_a_ledger_that_a_stopped_leader_has_locked(
    start: Start, aggregator: Start, pair: Pair, out: Path
) -> None:
    # Given a leader that stopped in the middle of a transaction: so does whoever holds the lock
    leader, standby = pair
    before = epoch(out)
    with closing(sqlite3.connect(out / "ledger.sqlite", isolation_level=None, timeout=60)) as db:
        db.execute("BEGIN IMMEDIATE")
        # When the leader is gone for the broker
        leader.kill()
        leader.wait()
        # Then the standby waits, and says what for
        wait_until(lambda: "uses the ledger" in standby.output, standby)
        db.execute("ROLLBACK")
    # And goes on as soon as it may
    wait_until(lambda: epoch(out) > before, standby)
    wait_for_version(out, version(out) + 1, standby)
    finish(aggregator, start, standby, out)
