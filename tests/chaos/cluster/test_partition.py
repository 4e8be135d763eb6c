"""A cable is cut between two nodes and the third one, with clients on both sides, and mended.

Of a broker that keeps its metadata in Khepri (4.3; 4.2 by default): with Mnesia an operator has to
choose what a partition costs (``cluster_partition_handling``).
"""

import json
import os
import re
import shutil
import time
from collections.abc import Iterator

import pytest

from fluffle.schemas import MayPass
from tests.broker.cluster.nodes import Cluster, running_cluster
from tests.broker.cluster.switches import Switches
from tests.chaos.processes.fault_injector import HEARTBEAT_S, PATIENCE_S
from tests.chaos.processes.faults import AGGREGATOR, WORKERS
from tests.chaos.processes.federations import COHORT, COMMON, check, conducting
from tests.forked import PARENT
from tests.integration.processes import Start, Started, epoch, wait_until
from tests.urls import together

pytestmark = [pytest.mark.cluster, pytest.mark.tensorflow, pytest.mark.nightly]

#: Nodes take each other for dead after about this; RabbitMQ's own default is 60.
NET_TICKTIME_S = 8
#: How long the cable is cut, in seconds.
CUT_S = 45.0
#: Who sees that another leads says so.
REFUSED = "another aggregator leads"


@pytest.fixture
def switches() -> Iterator[Switches]:
    switches = Switches()
    yield switches
    switches.close()


@pytest.fixture
def cluster(switches: Switches) -> Iterator[Cluster]:
    settings = {"net_ticktime": str(NET_TICKTIME_S)}
    with running_cluster(switches=switches, settings=settings) as cluster:
        if tuple(map(int, cluster.nodes[0].ctl("version").split(".")[:2])) < (4, 2):
            pytest.skip("it keeps its metadata in Mnesia")
        yield cluster


class TwoSides:
    """A federation with an aggregator and a worker on either side of a cable."""

    def __init__(self, cluster: Cluster, switches: Switches) -> None:
        self.chaos = conducting(1, cluster)
        one, two, three = (node.url for node in cluster.nodes)
        #: Each tries the nodes of its own side first.
        self._here, self._there = together([one, two, three]), together([three, one, two])
        self._apart = switches.program("apart")
        self._started: list[Started] = []
        self._apart_log = self.chaos.folder / "apart.log"
        file = self.chaos.folder / "experiment.toml"
        file.write_text(COMMON + COHORT)
        self._lead = ("aggregator", str(file), "--out", str(self.chaos.out))

    def begin(self, leads: str) -> None:
        """Until whoever is to lead does, and the other aggregator has seen it."""
        chaos, state = self.chaos, self.chaos.folder / "state"
        aggregators = [self._aggregator_here, self._aggregator_apart]
        first, second = aggregators if leads == "here" else reversed(aggregators)
        first()
        sides = ((self._here, ()), (self._there, self._apart))
        for name, (url, under) in zip(WORKERS, sides, strict=True):
            chaos.add(
                *(name, "worker", "--name", name, "--slots", 2, "--simulate-devices"),
                *("--journal", chaos.folder / f"{name}.jsonl", "--state", state),
                *("--parent", os.getpid() if under else PARENT),  # as ``Started`` starts it
                url=url,
                under=under,
            )
        chaos.wait_for_version(1)
        second()
        here = chaos.members[AGGREGATOR]
        waits = self.apart if leads == "here" else here
        wait_until(lambda: REFUSED in waits.output, self.apart)

    @property
    def apart(self) -> Started:
        """The aggregator on the other side."""
        return self._started[0]

    def confirmed(self, worker: str) -> int:
        """How many updates the broker has confirmed to this worker."""
        lines = (self.chaos.folder / f"{worker}.jsonl").read_text().splitlines()
        return sum(json.loads(line)["what"] == "confirmed" for line in lines)

    def close(self) -> None:
        for started in self._started:
            started.kill()
            started.wait()
        self.chaos.close()

    def _aggregator_here(self) -> None:
        self.chaos.add(AGGREGATOR, *self._lead, url=self._here)

    def _aggregator_apart(self) -> None:
        """No member of the injector's: it may leave."""
        where = ("--broker", f"{self._there}?heartbeat={HEARTBEAT_S}")
        self._started.append(Started([*self._lead, *where], self._apart_log, self._apart))


@pytest.fixture
def sides(cluster: Cluster, switches: Switches) -> Iterator[TwoSides]:
    sides = TwoSides(cluster, switches)
    yield sides
    sides.close()
    shutil.rmtree(sides.chaos.folder)


@pytest.mark.timeout(900)
@pytest.mark.parametrize("leads", ["here", "apart"])
def test_a_run_goes_on_while_a_minority_is_cut_off(
    start: Start, switches: Switches, sides: TwoSides, leads: str
) -> None:
    # Given a run whose leader is on the side of the majority, or of the minority
    sides.begin(leads)
    chaos = sides.chaos
    chaos.wait_until_whole()
    before, at = epoch(chaos.out), chaos.version
    # When the cable is cut
    switches.cut()
    began = time.monotonic()
    chaos.note(f"cut off, and the leader is {leads}")
    if leads == "apart":
        while epoch(chaos.out) == before:
            chaos.let_pass(0.05)
        chaos.note(f"a new leader after {time.monotonic() - began:.1f} s")
    # Then the majority makes versions
    while chaos.version < at + 3:
        chaos.wait_for_version(chaos.version + 1)
        chaos.note(f"a version after {time.monotonic() - began:.1f} s")
    chaos.let_pass(max(0.0, began + CUT_S - time.monotonic()))
    # And when it is mended all take part again
    sent = sides.confirmed(WORKERS[1])
    switches.heal()
    chaos.note("mended")
    chaos.wait_until_whole()
    while sides.confirmed(WORKERS[1]) < sent + 6:
        chaos.wait_for_version(chaos.version + 1)
    if leads == "apart":  # whoever led has seen it, and has changed nothing
        assert sides.apart.process.wait(PATIENCE_S) == MayPass.exit_code, sides.apart.output
        told = "Another aggregator now leads the run .*Nothing is lost"
        assert re.search(told, sides.apart.output)
        assert epoch(chaos.out) == before + 1
    sides.apart.kill()
    # And nothing is lost, or counted twice
    last = chaos.finish(after=2)
    check(start, chaos, last, cohort=True)
