"""Somebody deletes or unbinds a part of a federation at work: it is made again."""

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import astuple
from pathlib import Path

import pytest

from fluffle.aggregator.ledger.writer import Ledger
from fluffle.aggregator.run_context import RunContext
from fluffle.aggregator.service import AggregatorService
from fluffle.aggregator.verify import verify
from fluffle.broker import Envelope
from fluffle.broker.admin.federation_state import inspect_federation
from fluffle.broker.admin.permissions import aggregator_rights
from fluffle.broker.errors import TopologyMismatch
from fluffle.broker.rabbitmq.broker import RabbitMQBroker
from fluffle.broker.topology import UPDATES, Queue, Topology
from tests.aggregator.answering_worker import Clients, experiment
from tests.broker.conftest import PATIENCE_S, STARTED, Ports, RabbitMQHarness

pytestmark = pytest.mark.rabbitmq

#: What is deleted; "unbound" ones are queues that lose their binding.
EXCHANGES = ("submit", "global-model", "assign", "dead-letter")
QUEUES = ("updates", "assignments", "events", "latest-model", "updates.rejected", "mailbox")
UNBOUND = ("unbound updates", "unbound assignments", "unbound latest-model", "unbound mailbox")

Until = Callable[[Callable[[], bool]], None]


@pytest.fixture(autouse=True)
def _looks_often(monkeypatch: pytest.MonkeyPatch) -> None:
    """What looks every five seconds whether all is there does it twice a second."""
    for name in (
        *("aggregator_port._ASK_AGAIN_S", "leader.topology_repair._LOOK_S"),
        *("transfers.update_receiver._BIND_AGAIN_S", "worker_port._BIND_AGAIN_S"),
    ):
        monkeypatch.setattr(f"fluffle.broker.rabbitmq.{name}", 0.5)
    monkeypatch.setattr("fluffle.broker.rabbitmq.amqp.consumer._IDLE_S", 2.0)


class Vandal:
    """Somebody with all rights."""

    def __init__(self, rabbit: RabbitMQHarness) -> None:
        self._rabbit = rabbit
        self._names = rabbit.topology

    def strike(self, what: str) -> None:
        with closing(self._rabbit.connect()) as connection:
            channel = connection.channel()
            name = f"{self._names.federation}.{what.removeprefix('unbound ')}"
            if what in EXCHANGES:
                channel.exchange_delete(name)
            elif what == "mailbox":
                self._rabbit.node.ctl("delete_queue", self._mailbox())
            elif what == "unbound mailbox":
                self._unbind(self._mailbox())
            elif what in UNBOUND:
                queue = next(q for q in self._names.shared if q.name == name)
                channel.queue_unbind(name, queue.exchange, queue.key)
            else:
                channel.queue_delete(name)

    def replace(self, queue: Queue) -> None:
        """Delete a queue and make it again, before its consumers' channels learn of it."""
        found = f"element(2, rabbit_amqqueue:lookup({self._resource('queue', queue.name)}))"
        channels = f"[element(1, C) || C <- rabbit_amqqueue:consumers({found})]"
        self._rabbit.node.ctl(
            "eval", f"Cs = {channels}, persistent_term:put(held, Cs), [sys:suspend(C) || C <- Cs]."
        )
        with closing(self._rabbit.connect()) as connection:
            channel = connection.channel()
            channel.queue_delete(queue.name)
            channel.queue_declare(queue.name, durable=True, arguments=dict(queue.arguments))
            channel.queue_bind(queue.name, queue.exchange, queue.key)
        self._rabbit.node.ctl("eval", "[sys:resume(C) || C <- persistent_term:get(held)].")

    def _mailbox(self) -> str:
        lines = self._rabbit.node.ctl("list_queues", "--no-table-headers", "name").splitlines()
        return next(q for q in lines if q.startswith(f"{self._names.federation}.worker."))

    def keep_unbinding_mailbox(self) -> None:
        """The one that there is now, as fast as anybody binds it, while there is such a queue."""
        mailbox = self._mailbox()
        self._rabbit.node.ctl(
            "eval",
            f"F = fun Again() -> case rabbit_amqqueue:exists({self._resource('queue', mailbox)}) of"
            f" false -> ok; true -> catch {self._remove(mailbox)}, timer:sleep(20), Again()"
            " end end, F().",
        )

    def _unbind(self, mailbox: str) -> None:
        self._rabbit.node.ctl("eval", f"{self._remove(mailbox)}.")

    def _remove(self, mailbox: str) -> str:
        source = self._resource("exchange", self._names.global_model)
        target = self._resource("queue", mailbox)
        key = f'<<"{mailbox}">>'  # pika's, where none is given
        binding = f"{{binding,{source},{key},{target},[]}}"
        return f'rabbit_binding:remove({binding}, fun(_, _) -> ok end, <<"op">>)'

    def _resource(self, kind: str, name: str) -> str:
        return f'rabbit_misc:r(<<"/">>,{kind},<<"{name}">>)'


@pytest.mark.nightly  # one after the other; the run below loses all of them
@pytest.mark.parametrize("what", [*EXCHANGES, *QUEUES, *UNBOUND])
def test_what_is_deleted_is_made_again(
    rabbit: RabbitMQHarness,
    ports: Ports,
    model: Callable[..., Envelope],
    update: Callable[..., Envelope],
    until: Until,
    what: str,
) -> None:
    # Given a leader and a worker at work
    leader, worker = ports.leader(rabbit.broker), ports.worker(rabbit.broker)
    leader.consume(10)
    leader.publish_model(model(0))
    assert worker.wait_model(None, PATIENCE_S) is not None
    leader.publish_model(model(1))
    until(lambda: worker._late.channel is None)  # what comes now comes by the mailbox
    # When somebody deletes a part of it
    Vandal(rabbit).strike(what)
    # Then models arrive again, at those who are there and those who come
    version = 1

    def arrives() -> bool:
        nonlocal version
        version += 1
        leader.publish_model(model(version))
        return worker.wait_model((STARTED, 1, version - 1, 0), 0.5) is not None

    until(arrives)
    until(lambda: bindings(rabbit) >= expected(rabbit.topology))
    leader.publish_model(model(version + 1))
    late = ports.worker(rabbit.broker, "late")
    assert late.wait_model((STARTED, 1, version, 0), PATIENCE_S) is not None
    # And turns, updates and what is rejected
    leader.assign([Envelope(b"turn")], 60)
    turn = worker.receive_assignment(1.0) or late.receive_assignment(PATIENCE_S)
    assert turn is not None
    for port in (worker, late):
        port.submit(update("u"))
        got = leader.receive(PATIENCE_S)
        assert got is not None
        leader.reject(got, "late")
    assert len(rabbit.rejected()) == 2


@pytest.mark.slow
def test_messages_arrive_from_a_queue_that_was_deleted_and_made_again_at_once(
    rabbit: RabbitMQHarness, ports: Ports, update: Callable[..., Envelope]
) -> None:
    # Given a leader and a worker that exchange messages
    leader, worker = ports.leader(rabbit.broker), ports.worker(rabbit.broker)
    leader.consume(10)

    def exchange(name: str) -> None:
        leader.assign([Envelope(name.encode())], 60)
        worker.submit(update(name))
        turn, answer = worker.receive_assignment(PATIENCE_S), leader.receive(PATIENCE_S)
        assert turn is not None
        assert answer is not None
        assert turn.envelope.body == answer.envelope.body == name.encode()
        worker.ack(turn)
        leader.ack([answer])

    exchange("before")
    # When both work queues are replaced, which RabbitMQ 3.x does not report to their consumers
    for queue in (rabbit.topology.assignments, rabbit.topology.updates):
        Vandal(rabbit).replace(queue)
    # Then the next messages arrive
    exchange("after")


@pytest.mark.slow
def test_a_broker_that_has_lost_everything_is_set_up_again(
    rabbit: RabbitMQHarness, ports: Ports, until: Until
) -> None:
    # Given a leader with the permissions of its role, in a virtual host of its own
    node, names = rabbit.node, rabbit.topology
    host = user = names.federation

    def prepare() -> None:
        node.ctl("add_vhost", host)
        node.ctl("set_permissions", "-p", host, user, *astuple(aggregator_rights(names)))

    node.ctl("add_user", user, "word")
    prepare()
    url = f"amqp://{user}:word@127.0.0.1:{node.tcp_port}/{host}"
    ports.leader(RabbitMQBroker(url, names.federation))
    # When the virtual host is lost, with all permissions, and an operator makes both again
    node.ctl("delete_vhost", host)
    prepare()
    # Then the leader makes its queues again
    wanted = {queue.name for queue in (*names.shared, names.parts, names.status)}
    listed = ("list_queues", "-p", host, "--no-table-headers", "name")
    until(lambda: wanted <= {*node.ctl(*listed).splitlines()})
    node.ctl("delete_vhost", host)
    node.ctl("delete_user", user)


@pytest.mark.nightly
def test_a_worker_whose_mailbox_gets_nothing_notices_by_its_turns(
    rabbit: RabbitMQHarness, ports: Ports, model: Callable[..., Envelope], until: Until
) -> None:
    # Given a worker at work
    leader, worker = ports.leader(rabbit.broker), ports.worker(rabbit.broker)
    for version in (0, 1):
        leader.publish_model(model(version))
        until(lambda: worker.newest_model() is not None)
    until(lambda: worker._late.channel is None)  # what comes now comes by the mailbox
    # When the broker delivers nothing to its mailbox, however often it is bound
    vandal = threading.Thread(target=Vandal(rabbit).keep_unbinding_mailbox)
    vandal.start()
    version = 1

    def is_deaf() -> bool:
        nonlocal version
        version += 1
        leader.publish_model(model(version))
        return worker.wait_model((STARTED, 1, version - 1, 0), 1.0) is None

    until(is_deaf)
    turn = {"run_started": STARTED, "epoch": 1, "version": version, "kind": "train"}
    leader.assign([Envelope(b"turn", "assignment", "t", turn)], 60)
    assert worker.receive_assignment(PATIENCE_S) is not None
    # Then it has the model of its turn all the same
    assert worker.wait_model((STARTED, 1, version - 1, 0), 3 * PATIENCE_S) is not None
    vandal.join()


def bindings(rabbit: RabbitMQHarness) -> set[tuple[str, ...]]:
    lines = rabbit.node.ctl("list_bindings", "--no-table-headers", "source_name",
                            "destination_name", "routing_key").splitlines()  # fmt: skip
    return {tuple(line.split("\t")) for line in lines}


def expected(names: Topology) -> set[tuple[str, ...]]:
    return {(str(queue.exchange), queue.name, queue.key) for queue in names.shared}


def test_an_optional_queue_with_other_arguments_is_reported_and_not_used(
    rabbit: RabbitMQHarness, ports: Ports
) -> None:
    # Given a stream with the name of the ledger's log, which keeps its messages only for a second
    name = rabbit.topology.ledger.name
    arguments = {"x-queue-type": "stream", "x-max-age": "1s"}
    with closing(rabbit.connect()) as connection:
        connection.channel().queue_declare(name, durable=True, arguments=arguments)
    # Then the leader does not take the broker's refusal for a missing permission
    with pytest.raises(TopologyMismatch, match=name):
        ports.leader(rabbit.broker).log(-1).read(PATIENCE_S)


def test_a_worker_says_what_is_missing_and_when_it_is_back(
    rabbit: RabbitMQHarness, ports: Ports, update: Callable[..., Envelope], until: Until
) -> None:
    # Given a worker that has submitted, and a leader that is gone
    leader, worker = ports.leader(rabbit.broker), ports.worker(rabbit.broker)
    worker.submit(update("u"))
    leader.close()
    # When somebody deletes the exchange that it submits to, and then unbinds the queue
    submit = rabbit.topology.submit
    with closing(rabbit.connect()) as connection:
        connection.channel().exchange_delete(submit)
    said = threading.Thread(target=worker.submit, args=(update("v"),))
    said.start()
    # Then it says which one, and goes on when the next leader has made it again
    line = f"the broker now has no exchange '{submit}'"
    until(lambda: any(line in text for text in rabbit.status))
    ports.leader(rabbit.broker)
    said.join(PATIENCE_S)
    assert not said.is_alive()
    until(
        lambda: any(
            ("missing queue or exchange now exists on the broker") in t for t in rabbit.status
        )
    )


def test_a_worker_says_that_nobody_takes_what_it_sends(
    rabbit: RabbitMQHarness, ports: Ports, update: Callable[..., Envelope], until: Until
) -> None:
    leader, worker = ports.leader(rabbit.broker), ports.worker(rabbit.broker)
    worker.submit(update("u"))
    leader.close()
    with closing(rabbit.connect()) as connection:
        names = rabbit.topology
        connection.channel().queue_unbind(names.updates.name, names.submit, UPDATES)
    said = threading.Thread(target=worker.submit, args=(update("v"),))
    said.start()
    line = f"no queue receives messages from the exchange {rabbit.topology.submit}"
    until(lambda: any(line in text for text in rabbit.status))
    ports.leader(rabbit.broker)
    said.join(PATIENCE_S)
    assert not said.is_alive()


def test_a_leader_says_what_is_missing_of_its_lock_and_when_it_is_back(
    rabbit: RabbitMQHarness, ports: Ports, until: Until
) -> None:
    ports.leader(rabbit.broker)
    exchange = rabbit.topology.aggregator.exchange
    with closing(rabbit.connect()) as connection:
        connection.channel().exchange_delete(exchange)
    until(
        lambda: any(
            ("missing queue or exchange now exists on the broker") in t for t in rabbit.status
        )
    )
    assert any(f"the broker now has no exchange '{exchange}'" in t for t in rabbit.status)
    assert not any("no aggregator has set up this federation" in t for t in rabbit.status)


@pytest.mark.nightly
def test_a_leader_whose_probes_find_no_queue_does_not_take_another_for_the_leader(
    rabbit: RabbitMQHarness,
    ports: Ports,
    update: Callable[..., Envelope],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # Given a leader that would give up soon, if another were served
    monkeypatch.setattr("fluffle.broker.rabbitmq.leader.election._SURELY_ARRIVES_S", 1.0)
    broker = RabbitMQBroker(rabbit.node.url, rabbit.topology.federation, heartbeat_s=1)
    leader = ports.leader(broker)
    leader.consume(10)
    # When the broker does not know the lock's queue by its binding, for longer than that
    lock = rabbit.topology.aggregator
    end = time.monotonic() + 8.0
    with closing(rabbit.connect()) as connection:
        channel = connection.channel()
        while time.monotonic() < end:
            channel.queue_unbind(lock.name, lock.exchange, lock.key)
            assert leader.receive(0.02) is None  # nor does it raise
    # Then it leads on
    ports.worker(rabbit.broker).submit(update("u"))
    delivery = leader.receive(PATIENCE_S)
    assert delivery is not None
    leader.ack([delivery])
    assert not any("lead" in line for line in rabbit.status)


@pytest.fixture
def team(rabbit: RabbitMQHarness) -> Iterator[Clients]:
    """Clients that take their time, so that there is a run to disturb."""
    pause = threading.Event()

    def slowly(update: object) -> object:
        pause.wait(0.05)
        return update

    clients = Clients(rabbit.broker, slowly)
    yield clients
    clients.close()


@pytest.mark.nightly
def test_a_run_in_which_everything_is_deleted_once_ends_well(
    rabbit: RabbitMQHarness, team: Clients, ports: Ports, tmp_path: Path, until: Until
) -> None:
    # Given a run at work
    tables = experiment(
        experiment={"versions": 100_000},
        aggregation={"quorum": 3, "deadline_s": 1.0},
        participation={"assignment_deadline_s": 2.0},
    )
    port = ports.aggregator(rabbit.broker)
    service = AggregatorService(RunContext(tables, tmp_path, run_id="run"), port)
    running = threading.Thread(target=service.run)
    running.start()

    def reached(more: int) -> None:
        wanted = (service.coordinator.version if service.coordinator else 0) + more
        until(lambda: service.coordinator is not None and service.coordinator.version >= wanted)

    reached(2)
    # When every part of the topology is deleted, one after another
    for what in (*EXCHANGES, *QUEUES, *UNBOUND):
        Vandal(rabbit).strike(what)
        # Then each time the run goes on
        reached(3)
    # And it ends, with every update accounted for
    service.stop()
    running.join(PATIENCE_S)
    last = service.coordinator.version
    port.close()
    done = experiment(
        **{**tables.model_dump(exclude_unset=True), "experiment": {"versions": last + 3}}
    )
    again = AggregatorService(
        RunContext(done, tmp_path, run_id="run"), ports.aggregator(rabbit.broker)
    )
    assert again._port.lead(PATIENCE_S)
    assert again.run() == "finished"
    ledger = Ledger(tmp_path)
    assert verify(ledger) == []
    ledger.close()
    view = inspect_federation(rabbit.node.url, rabbit.topology.federation)
    assert view.rejected is not None
