"""Aggregators on two hosts with a run folder each: the leader's is lost, and the other goes on."""

import os
import random
import shutil
import signal
import statistics
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest

from fluffle.broker.admin.private_server import Node
from fluffle.commands.summary import STOPPED
from fluffle.schemas import MayPass
from tests.chaos import independent_checker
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

#: Hosts that are lost, one after the other.
LOSSES = int(os.environ.get("FLUFFLE_CHAOS_FAULTS") or 3)
#: How soon a silent one is replaced, three heartbeats of 2 s on such a machine; with those of 20 s
#: that others have it would be 40 to 60.
MISSED_S = 30.0

#: Starts the aggregator of host 0, 1, …, and has its run folder.
Host = Callable[..., tuple[Started, Path]]


def _follows(its: Path, out: Path) -> bool:
    """Whether this host has what the leader's has."""
    return version(its) >= version(out) > 0


def _leads_since(its: Path, before: int) -> bool:
    """Whether another epoch has begun."""
    return epoch(its) > before


@pytest.fixture
def where(rabbitmq: Node, federation: str) -> tuple[str, ...]:
    return ("--broker", rabbitmq.url, "--federation", federation)


@pytest.fixture
def host(start: Start, tmp_path: Path, where: tuple[str, ...]) -> Host:
    file = tmp_path / "experiment.toml"
    file.write_text(EXPERIMENT)

    def begin(number: int, *more: str) -> tuple[Started, Path]:
        """The same command on each; only the disk is another."""
        out = tmp_path / f"host-{number}" / "run"
        return start("aggregator", file, "--out", out, "--replicate", *where, *more), out

    return begin


@pytest.mark.timeout(600 + 30 * LOSSES)
@pytest.mark.parametrize("losses", [1, pytest.param(LOSSES, marks=pytest.mark.nightly)])
def test_hosts_are_lost_with_their_disks_and_no_update_is(
    start: Start,
    host: Host,
    where: tuple[str, ...],
    tmp_path: Path,
    rabbitmq: Node,
    federation: str,
    losses: int,
) -> None:
    journal = tmp_path / "worker.jsonl"
    chance = random.Random(os.environ.get("FLUFFLE_CHAOS_SEED", "1"))
    # Given a leader at work with a worker, and an aggregator on another host
    leader, out = host(0)
    worker = start("worker", *where, "--slots", 2, "--journal", journal)
    wait_for_version(out, 2, leader, worker)
    other, its = host(1)
    took = []
    for number in range(2, losses + 2):
        # A new host reads the whole log. If the log grew during each such wait, the waits would
        # grow exponentially. So only every tenth host catches up with a leader at work.
        if number % 10 != 2:
            worker.kill(signal.SIGSTOP)
        wait_until(partial(_follows, its, out), leader, other, worker)
        worker.kill(signal.SIGCONT)
        wait_for_version(out, version(out) + 1, leader, other, worker)
        before = epoch(its)
        time.sleep(chance.uniform(0, 1))  # at any moment of its work
        # When the leader's host is lost with its disk
        leader.kill()
        leader.wait()
        lost = time.monotonic()
        shutil.rmtree(out.parent)
        # Then the other leads and makes versions, and a new host follows it
        wait_until(partial(_leads_since, its, before), other, worker)
        took.append(time.monotonic() - lost)
        wait_for_version(its, version(its) + 1, other, worker)
        leader, out = other, its
        other, its = host(number)
    print(f"{losses} hosts lost: another leads after {statistics.median(took):.2f} s")
    print(f"({min(took):.2f} to {max(took):.2f} s); {version(out)} versions")
    # And every update that a worker was told is safe is counted once, or waits
    wait_until(partial(_follows, its, out), leader, other)
    other.kill(signal.SIGTERM)
    assert other.wait() == STOPPED, other.output
    leader.kill(signal.SIGTERM)
    assert leader.wait() == STOPPED, leader.output
    worker.kill(signal.SIGTERM)
    worker.wait()
    verified(start, out)
    queued = independent_checker.in_queues(rabbitmq.url, federation)
    assert independent_checker.doubts(out, [journal], queued) == []


def test_the_broker_expects_a_heartbeat_of_each_host_every_two_seconds(
    host: Host, rabbitmq: Node
) -> None:
    def heartbeats() -> set[tuple[str, ...]]:
        listed = rabbitmq.ctl("list_connections", "--no-table-headers", "pid", "timeout", "state")
        rows = (line.split("\t") for line in listed.splitlines())
        return {(pid, seconds) for pid, seconds, state in rows if state == "running"}

    before = heartbeats()
    hosts = [host(number)[0] for number in range(2)]
    wait_until(lambda: any("Another aggregator leads" in one.output for one in hosts), *hosts)
    assert {seconds for _, seconds in heartbeats() - before} == {"2"}


@pytest.mark.nightly
def test_a_host_that_falls_silent_is_soon_replaced(
    start: Start, host: Host, where: tuple[str, ...]
) -> None:
    # Given a leader, a worker, and a host that follows
    leader, out = host(0)
    worker = start("worker", *where, "--slots", 2)
    wait_for_version(out, 2, leader, worker)
    other, its = host(1)
    wait_until(partial(_follows, its, out), leader, other, worker)
    before = epoch(its)
    # When nothing comes from the leader any more, and its connections stay
    leader.kill(signal.SIGSTOP)
    # Then the other leads, long before an ordinary heartbeat would be missed
    wait_until(partial(_leads_since, its, before), other, worker, patience_s=MISSED_S)
    # And whoever wakes up leaves
    leader.kill(signal.SIGCONT)
    assert leader.wait() == MayPass.exit_code, leader.output
    assert "Traceback" not in leader.output
