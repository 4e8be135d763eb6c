"""Whatever happens to real processes on a real RabbitMQ: nothing is lost, nobody counted twice.

``make chaos-processes FAULTS=100 SEED=7`` for more of it, or for the same again.
"""

import os
import signal
import sqlite3
from collections import Counter
from contextlib import closing
from pathlib import Path

import pytest

from fluffle.aggregator.message_intake import SUSPICIOUS
from tests.chaos.processes.faults import AGGREGATOR, WORKERS, draw
from tests.chaos.processes.federations import (
    COHORT,
    COMMON,
    CONCURRENT,
    IN_PARTS,
    SCAFFOLD,
    SMALL,
    check,
    federation,
    numpy_federation,
)
from tests.integration.processes import Start
from tests.node import Node

pytestmark = [pytest.mark.rabbitmq, pytest.mark.tensorflow, pytest.mark.slow]

#: Each kind once.
FAULTS = int(os.environ.get("FLUFFLE_CHAOS_FAULTS", "9"))
SEED = int(os.environ.get("FLUFFLE_CHAOS_SEED", "1"))


def counted(out: Path, clients: set[str]) -> Counter[str]:
    """How many updates of each of these clients are in a version."""
    with closing(sqlite3.connect(out / "ledger.sqlite")) as db:
        rows = db.execute("SELECT client FROM updates WHERE disposition = 'counted' AND turn > 0")
        return Counter(client for (client,) in rows if client in clients)


@pytest.mark.timeout(600 + 30 * FAULTS)
@pytest.mark.parametrize(
    ("experiment", "count"),
    [
        pytest.param(COMMON + COHORT, FAULTS, marks=pytest.mark.nightly),
        (COMMON + CONCURRENT, max(3, FAULTS // 4)),
        pytest.param(COMMON + SCAFFOLD, FAULTS, marks=pytest.mark.nightly),
        pytest.param(IN_PARTS, FAULTS, marks=pytest.mark.nightly),
    ],
    ids=["cohort", "concurrent", "scaffold", "in-parts"],
)
def test_a_run_survives_whatever_is_done_to_it(start: Start, experiment: str, count: int) -> None:
    with federation(SEED, experiment, SMALL if experiment == IN_PARTS else None) as chaos:
        # Given a run to which all this has happened
        chaos.let_loose(draw(SEED, count))
        # When it may come to its end
        last = chaos.finish(after=3)
        # Then nothing is lost, counted twice or changed
        check(start, chaos, last, cohort=CONCURRENT not in experiment)


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "experiment",
    [
        pytest.param(COMMON + COHORT, id="cohort"),
        pytest.param(COMMON + CONCURRENT, id="concurrent", marks=pytest.mark.nightly),
    ],
)
def test_updates_that_nobody_survives_are_set_aside_and_accounted_for(
    start: Start, server: Node, experiment: str
) -> None:
    with numpy_federation(SEED, experiment, server) as chaos:
        # Given a run whose aggregator is killed, with updates on their way
        chaos.wait_for_version(1)
        # When it dies at each start with the same two in hand, until the broker gives them up
        dead = chaos.dead_letter(2)
        clients = {update_id.rsplit(":", 1)[1] for update_id in dead}
        before = counted(chaos.out, clients)
        # Then the run goes on, and their clients take part again
        chaos.start(chaos.members[AGGREGATOR])
        while len(counted(chaos.out, clients) - before) < len(clients):
            chaos.wait_for_version(chaos.version + 1)
        last = chaos.finish(after=1)
        # And the balance finds those two where the broker has put them, and all others
        # (a cohort has trained them once more)
        balance = check(start, chaos, last, cohort=CONCURRENT not in experiment)
        assert balance.dead == dead <= balance.confirmed.keys()


@pytest.mark.nightly
@pytest.mark.timeout(600)
def test_an_aggregator_that_is_cut_off_again_and_again_is_not_held_up_by_what_it_holds(
    start: Start, server: Node
) -> None:
    # Given an aggregator that may hold updates for long, and waits for those of a stopped worker
    patient = (COMMON + COHORT).replace("hold_s = 2", "hold_s = 3600")
    with numpy_federation(SEED, patient, server) as chaos:
        chaos.wait_for_version(1)
        stopped = chaos.members[WORKERS[1]].started
        assert stopped is not None
        stopped.kill(signal.SIGSTOP)
        # When its connection is cut so often that the broker's count of deliveries is suspicious
        for _ in range(2 * SUSPICIOUS):
            chaos.let_pass(1.0)
            chaos.members[AGGREGATOR].proxy.reset()
        stopped.kill(signal.SIGCONT)
        # Then it goes on, and none of what it held is given up by the broker
        chaos.wait_for_version(chaos.version + 2)
        last = chaos.finish(after=1)
        assert check(start, chaos, last, cohort=True).dead == set()
