"""Large models and updates on a broker that would also accept them whole."""

import dataclasses
import re
import tracemalloc
from concurrent.futures import ThreadPoolExecutor
from itertools import repeat, takewhile

import numpy as np
import pytest

from fluffle.base.sizes import MIB
from fluffle.broker import Envelope
from fluffle.broker.admin.permissions import aggregator_rights
from fluffle.broker.errors import CannotKeep
from fluffle.broker.parts import LARGE_BYTES, MAX_PART_BYTES, Parts
from fluffle.broker.rabbitmq.broker import RabbitMQBroker
from fluffle.broker.rabbitmq.transfers.update_receiver import _AHEAD
from tests.broker.conftest import PATIENCE_S, STARTED
from tests.broker.sized_updates import update_of

pytestmark = pytest.mark.rabbitmq


@pytest.fixture
def ready_for_parts(rabbit, ports, until):
    """A leader and a worker, once the queue for parts exists. Before, updates are sent whole."""
    leader, worker = ports.leader(rabbit.broker), ports.worker(rabbit.broker)
    leader.consume(8)
    until(lambda: worker._publisher.takes_parts(rabbit.topology.parts.route))
    return leader, worker


@pytest.mark.slow
def test_no_process_copies_a_whole_message(ready_for_parts, model):
    leader, worker = ready_for_parts
    update = update_of(96 * MIB)
    version = dataclasses.replace(model(1), content=update.content)
    # Sender and receiver share this process. The mapping that receives a message is not traced.
    tracemalloc.start()
    try:
        worker.submit(update)
        received = [leader.receive(PATIENCE_S).envelope]
        leader.publish_model(version)
        received.append(worker.wait_model(None, PATIENCE_S))
        arrays = [envelope.message().tensors["trainable/0"] for envelope in received]
        hashes = {envelope.sha256() for envelope in (update, *received)}
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < update.size / 2
    assert len(hashes) == 1
    assert all(np.array_equal(array, update.content.tensors["trainable/0"]) for array in arrays)


def kept_parts(leader):
    with leader._changed:
        return sum(len(transfer.parts) for transfer in leader._in_parts._transfers.values())


def test_a_busy_leader_gets_a_limited_number_of_parts_and_none_waits_in_memory(
    rabbit, ready_for_parts, until
):
    # Given a leader that asks for no update, while many parts are sent
    leader, worker = ready_for_parts
    update = update_of(3 * _AHEAD * 1000)
    parts = Parts.anew(update.size, 1000)
    assert worker._publisher.stream(rabbit.topology.parts.route, parts.cut(update))
    worker._submit(parts.notice(update))
    # Then some are in the file, and the broker keeps the others until the leader asks
    consumer = leader._in_parts.consumer
    until(lambda: kept_parts(leader) and not consumer.listens)
    assert kept_parts(leader) <= _AHEAD
    with leader._changed:
        assert not any(part.envelope.size for part in consumer._inbox)
    assert leader.receive(PATIENCE_S).envelope.body == update.body


def test_who_waits_for_an_update_is_not_kept_by_parts_that_go_on_coming(
    rabbit, ready_for_parts, until
):
    leader, worker = ready_for_parts
    part = next(Parts.anew(2, 1).cut(Envelope(bytes(2))))
    has_returned = False
    endless = takewhile(lambda _: not has_returned, repeat(part))
    with ThreadPoolExecutor(2) as pool:
        pool.submit(worker._publisher.stream, rabbit.topology.parts.route, endless)
        try:
            until(lambda: kept_parts(leader))
            for timeout_s in (0.0, 0.2):
                assert pool.submit(leader.receive, timeout_s).result(PATIENCE_S) is None
        finally:
            has_returned = True


def test_parts_that_cannot_be_written_stop_the_leader_and_reach_the_next(
    rabbit, ports, ready_for_parts, tmp_path
):
    leader, worker = ready_for_parts
    leader._in_parts._files._folder = tmp_path / "gone"
    update = update_of(2 * MIB)
    worker.submit(update)
    with pytest.raises(CannotKeep, match="The broker keeps these updates"):
        leader.receive(PATIENCE_S)
    leader.close()
    successor = ports.leader(rabbit.broker)
    successor.consume(8)
    assert successor.receive(PATIENCE_S).envelope.body == update.body


def test_the_long_parts_of_earlier_releases_arrive(rabbit, ready_for_parts):
    leader, worker = ready_for_parts
    update = update_of(2 * MAX_PART_BYTES)
    parts = Parts.anew(update.size, 4 * MIB)
    worker._publisher.publish(rabbit.topology.parts.route, parts.cut(update))
    worker._submit(parts.notice(update))
    assert leader.receive(PATIENCE_S).envelope.body == update.body


def test_without_the_queues_for_parts_they_are_sent_whole(rabbit, ports, model, said):
    # Given an aggregator that may not make these queues
    name = rabbit.topology.federation
    rights = dataclasses.astuple(aggregator_rights(rabbit.topology))
    rabbit.node.ctl("add_user", name, "word")
    rabbit.node.ctl("set_permissions", name, *(re.sub(r"\|[^|]*parts", "", one) for one in rights))
    url = f"amqp://{name}:word@127.0.0.1:{rabbit.node.tcp_port}/%2F"
    leader, worker = ports.leader(RabbitMQBroker(url, name)), ports.worker(rabbit.broker)
    leader.consume(8)
    # When large messages are sent, twice
    for number in (1, 2):
        version, update = model(number, size=LARGE_BYTES), update_of(MIB)
        leader.send_ahead(version)
        leader.publish_model(version)
        worker.submit(update)
        # Then they arrive, and nobody waits for a queue
        assert worker.wait_model((STARTED, 1, number - 1, 0), PATIENCE_S).body == version.body
        assert leader.receive(PATIENCE_S).envelope.body == update.body
    assert not [line for line in said if "no queue receives" in line]


@pytest.mark.slow
def test_a_model_whose_parts_are_gone_arrives_when_it_is_published_again(
    rabbit, ports, model, said, until
):
    # Given a notice whose place in the stream holds other parts
    leader, version = ports.leader(rabbit.broker), model(2, size=LARGE_BYTES)
    leader.publish_model(model(1, size=LARGE_BYTES))
    leader._models._publish(Parts.anew(version.size).notice(version))
    worker = ports.worker(rabbit.broker)
    until(
        lambda: (
            worker.wait_model(None, 0) or any("deleted parts of a model" in line for line in said)
        )
    )
    # When the leader publishes the same model again
    leader.publish_model(version)
    # Then the worker has it
    assert worker.wait_model((STARTED, 1, 1, 0), PATIENCE_S).body == version.body
