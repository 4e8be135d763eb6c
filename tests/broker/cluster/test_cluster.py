"""Three real nodes: any one of them may die, and the federation goes on by itself.

Exactly-once accounting is what a ledger does, and is proved elsewhere; here it is what the broker
owes it: every confirmed update comes, none is acked away, and somebody leads again in time.
"""

import contextlib
import random
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

import pytest

from fluffle.broker import AggregatorPort, Broker, Closed, Delivery, Envelope, LeadershipLost
from fluffle.broker.errors import withholds_updates
from fluffle.broker.parts import OFFSET
from fluffle.broker.rabbitmq.broker import RabbitMQBroker
from fluffle.broker.topology import Topology
from tests.broker.cluster.nodes import Cluster, Member, running_cluster
from tests.broker.conftest import Ports
from tests.broker.far_worker import version as large_model

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(600), pytest.mark.nightly]

#: Longer than anything else takes.
PATIENCE_S = 120.0
STARTED = 1_795_410_451_550


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with running_cluster() as cluster:
        yield cluster


def model(version: int, epoch: int, started: int) -> Envelope:
    order = {"run_started": started, "epoch": epoch, "version": version, "attempt": 0}
    return Envelope(f"model {version}".encode(), "global-model", f"run:v{version}", order)


@dataclass
class Federation:
    """Two aggregators of which one leads, and workers; what was confirmed, and what has come."""

    broker: Broker
    #: The broker keeps the last model of the test before, so each test must be a newer run.
    started: int = field(default_factory=lambda: time.time_ns() // 1_000_000)
    seconds: float = 0.0
    confirmed: list[str] = field(default_factory=list)
    came: list[str] = field(default_factory=list)
    versions: list[tuple[float, int]] = field(default_factory=list)
    seen: dict[str, int] = field(default_factory=dict)
    epoch: int = 0
    over: threading.Event = field(default_factory=threading.Event)
    errors: list[BaseException] = field(default_factory=list)
    #: What the broker says of itself, where something is missing.
    told: Callable[[], str] = str

    def lead(self) -> None:
        """As the service does: wait for the lead, publish, take updates and ack them."""
        while not self.over.is_set():
            with (
                contextlib.closing(self.broker.aggregator()) as port,
                contextlib.suppress(LeadershipLost),
            ):
                while not self.over.is_set() and not port.lead(1.0):
                    pass
                if not self.over.is_set():
                    self._be_leader(port)

    def _be_leader(self, port: AggregatorPort) -> None:
        self.epoch += 1
        epoch, version = self.epoch, len(self.versions)
        port.consume(20)
        while not self.over.is_set() and epoch == self.epoch:
            version = max(version, len(self.versions))
            port.publish_model(model(version, epoch, self.started))
            self.versions.append((time.monotonic(), version))
            order = model(version, epoch, self.started).headers
            port.assign([Envelope(f"turn {version}".encode(), "assignment", "", order)], 60)
            delivery: Delivery | None = port.receive(0.5)
            while delivery is not None:
                if not delivery.is_event:
                    self.came.append(delivery.envelope.message_id)
                    port.ack([delivery])
                delivery = port.receive(0.05)

    def work(self, name: str) -> None:
        """Look at models, take turns, and send one update after the other."""
        number = 0
        with contextlib.closing(self.broker.worker(name, 1)) as port:
            while not self.over.is_set():
                newest = port.newest_model()
                if newest is not None and newest.headers["run_started"] == self.started:
                    self.seen[name] = max(self.seen.get(name, -1), int(newest.headers["version"]))
                turn = port.receive_assignment(0.1)
                number += 1
                update = Envelope(b"u", "client-update", f"{name}:{number}", {"client": name})
                port.submit(update)
                self.confirmed.append(update.message_id)
                if turn is not None:
                    port.ack(turn)

    def make(self, more: int) -> float:
        """Until so many versions more were made and every worker has one of them: how long."""
        began, wanted = time.monotonic(), len(self.versions) + more
        while len(self.versions) < wanted or min(self.seen.values()) < wanted - more:
            took = time.monotonic() - began
            if took >= PATIENCE_S:
                print(self.told())
            assert took < PATIENCE_S, (len(self.versions), wanted, self.seen, self.errors)
            time.sleep(0.02)
        return time.monotonic() - began


@pytest.fixture
def federation(cluster: Cluster) -> Iterator[Federation]:
    for node in cluster.nodes:
        node.start_again()
    one = Federation(RabbitMQBroker(cluster.url, heartbeat_s=5, connect_timeout_s=60))
    one.seen = {"w1": -1, "w2": -1, "w3": -1}
    one.told = cluster.told

    def guarded(work: Callable[[], None]) -> None:
        try:
            work()
        except Closed:
            pass
        except BaseException as error:
            one.errors.append(error)

    jobs: list[Callable[[], None]] = [one.lead, one.lead]
    jobs += [lambda name=name: one.work(name) for name in one.seen]  # type: ignore[misc]
    threads = [threading.Thread(target=guarded, args=(job,), daemon=True) for job in jobs]
    for thread in threads:
        thread.start()
    try:
        one.make(3)
        wait_until_whole(cluster)
        yield one
    finally:
        one.over.set()
    for thread in threads:
        thread.join(PATIENCE_S)
    assert one.errors == []


def wait_until_whole(cluster: Cluster) -> None:
    """One node may die, not a second one before the first has caught up."""
    deadline = time.monotonic() + PATIENCE_S
    while not cluster.whole():
        assert time.monotonic() < deadline, cluster.nodes[0].ctl("list_queues", "name", "online")
        time.sleep(0.5)


def nothing_is_lost(one: Federation) -> None:
    """All that was confirmed until now comes; a copy of it may, which a ledger tells by its id."""
    owed = set(one.confirmed)
    deadline = time.monotonic() + PATIENCE_S
    while not owed <= set(one.came):
        assert time.monotonic() < deadline, sorted(owed - set(one.came))[:10]
        time.sleep(0.1)


def die_and_come_back(one: Federation, node: Member) -> float:
    node.kill()
    took = one.make(2)
    nothing_is_lost(one)
    node.start()
    one.make(2)
    return took


@pytest.mark.parametrize("number", [0, 1, 2])
def test_each_node_may_be_killed(cluster: Cluster, federation: Federation, number: int) -> None:
    # The first is the one that everybody is connected to, as it is the first in the URL
    took = die_and_come_back(federation, cluster.nodes[number])
    print(f"node {number + 1} killed: two versions more after {took:.1f} s")


@pytest.mark.parametrize("queue", ["updates", "assignments", "aggregator"])
def test_the_node_that_leads_a_queue_may_be_killed(
    cluster: Cluster, federation: Federation, queue: str
) -> None:
    node = cluster.leader_of(f"{Topology().federation}.{queue}")
    took = die_and_come_back(federation, node)
    print(f"{node.name}, which led {queue}, killed: two versions more after {took:.1f} s")


def test_nodes_may_be_restarted_one_after_the_other(
    cluster: Cluster, federation: Federation
) -> None:
    for node in cluster.nodes:
        node.terminate()
        federation.make(2)
        node.start()
        wait_until_whole(cluster)
    nothing_is_lost(federation)


def receive_updates(leader: AggregatorPort, count: int) -> dict[str, str]:
    """Returns the hashes of so many updates by their ids, and acks none of them."""
    hashes: dict[str, str] = {}
    deadline = time.monotonic() + PATIENCE_S
    while len(hashes) < count:
        assert time.monotonic() < deadline, f"only {sorted(hashes)} have arrived"
        if (delivery := leader.receive(0.5)) and not delivery.is_event:
            assert not delivery.envelope.incomplete
            hashes[delivery.envelope.message_id] = delivery.envelope.sha256()
    return hashes


def test_large_updates_outlive_the_node_of_their_leader_or_the_run_is_warned(
    cluster: Cluster, ports: Ports, said: list[str], until: Callable[[Callable[[], bool]], None]
) -> None:
    # Given a leader that holds more updates and parts than one subscription brings
    for node in cluster.nodes:
        node.start_again()
    broker = RabbitMQBroker(cluster.url, "large", heartbeat_s=10, connect_timeout_s=90)
    first, worker = ports.leader(broker), ports.worker(broker)
    first.consume(100, ahead=2)
    until(lambda: worker._publisher.takes_parts(Topology("large").parts.route))
    sent = {}
    for name in "abcd":
        update = Envelope(random.randbytes(20 << 20), "client-update", name, {"client": name})
        worker.submit(update)
        sent[name] = update.sha256()
    assert receive_updates(first, len(sent)) == sent
    wait_until_whole(cluster)
    # When its node dies
    cluster.nodes[0].kill()
    first.close()
    if warning := withholds_updates(first.server_version, len(cluster.nodes)):
        assert said.count(warning) == 1
        cluster.nodes[0].start()
    # Then the next leader gets all of them: on an older release, only when the node has returned
    second = ports.aggregator(broker)
    assert second.lead(PATIENCE_S)
    second.consume(100, ahead=2)
    assert receive_updates(second, len(sent)) == sent


def test_old_models_are_deleted_although_a_node_is_dead(
    cluster: Cluster, ports: Ports, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("fluffle.broker.rabbitmq.transfers.model_sender._MANY_PARTS", 2)
    for node in cluster.nodes:
        node.start_again()
    broker = RabbitMQBroker(cluster.url, "ending")
    leader = ports.leader(broker)
    leader.publish_model(large_model(1))
    wait_until_whole(cluster)
    cluster.nodes[2].kill()
    last = large_model(2, final=True)
    leader.publish_model(last)
    worker = ports.worker(broker)
    assert worker.wait_model((STARTED, 1, 1, 0), PATIENCE_S).sha256() == last.sha256()
    assert worker.newest_model().headers[OFFSET] == 0
