"""Bodies that the broker takes in parts only: whole at the other end, once, whatever breaks."""

import contextlib
import dataclasses
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pika
import pytest

from fluffle.broker import Envelope
from fluffle.broker.parts import Parts
from fluffle.broker.rabbitmq.broker import RabbitMQBroker
from fluffle.broker.rabbitmq.transfers.update_receiver import PartsConsumer
from fluffle.broker.topology import Topology
from fluffle.schemas import Assignment, RunStamp, encode
from tests.proxy import Proxy

pytestmark = pytest.mark.rabbitmq

PATIENCE_S = 20.0
STARTED = 1_795_410_451_550
#: More than three messages of the server's hold.
SIZE = 3_500_000


@pytest.fixture
def names(federation):
    return Topology(federation)


@pytest.fixture
def broker(fragile, federation):
    return RabbitMQBroker(fragile.url, federation)


@pytest.fixture
def waiting(fragile, names):
    """How many messages wait in the queues of updates and of their parts."""

    def count():
        with contextlib.closing(pika.BlockingConnection(pika.URLParameters(fragile.url))) as one:
            queues = (names.updates.name, names.parts.name)
            channel = one.channel()
            return [channel.queue_declare(q, passive=True).method.message_count for q in queues]

    return count


def large(name):
    """An update whose bytes are all different."""
    body = np.random.default_rng(abs(hash(name))).bytes(SIZE)
    return Envelope(body, "client-update", name, {"client": name})


def test_updates_arrive_whole_and_leave_nothing_behind(broker, ports, update, until, waiting):
    # Given two workers that send at the same time as a third sends something small
    leader, sent = ports.leader(broker), {name: large(name) for name in "ab"}
    workers = {name: ports.worker(broker, name) for name in "abc"}
    for name, envelope in sent.items():
        workers[name].submit(envelope)
    workers["c"].submit(update("c"))
    # When a leader takes one at a time, as it does before it knows how long they are
    leader.consume(1)
    for _ in range(3):
        got = leader.receive(PATIENCE_S)
        name = got.envelope.message_id
        assert got.envelope.body == (sent[name].body if name in sent else b"c")
        assert got.envelope.headers == (sent[name] if name in sent else update("c")).headers
        leader.ack([got])
    # Then nothing of them is left, whoever leads next
    leader.close()
    until(lambda: waiting() == [0, 0])


def test_a_model_in_parts_reaches_who_is_there_and_who_comes_late(broker, ports, model):
    leader, early = ports.leader(broker), ports.worker(broker, "early")
    bodies = {version: np.random.default_rng(version).bytes(SIZE) for version in (1, 2)}
    for version, body in bodies.items():
        leader.publish_model(dataclasses.replace(model(version), content=body))
        got = early.wait_model((STARTED, 1, version - 1, 0), PATIENCE_S)
        assert got.body == body
        assert got.headers == model(version).headers
    late = ports.worker(broker, "late")
    assert late.wait_model(None, PATIENCE_S).body == bodies[2]
    # And whoever leads next knows which version there is
    assert leader.latest_model(PATIENCE_S).headers["version"] == 2
    # And what is small goes as it always did
    leader.publish_model(model(3))
    assert late.wait_model((STARTED, 1, 2, 0), PATIENCE_S).body == b"model 3.0"


def test_a_model_is_with_its_workers_before_it_is_published_and_nobody_is_told(
    broker, ports, model, update, until, monkeypatch
):
    # Given a worker on a fast link that has answered a model in parts
    for limit in ("_AHEAD_BYTES", "_AHEAD_SPEED"):
        monkeypatch.setattr(f"fluffle.broker.rabbitmq.transfers.model_receiver.{limit}", 0)
    leader, worker = ports.leader(broker), ports.worker(broker)
    leader.publish_model(model(1, size=SIZE))
    assert worker.wait_model(None, PATIENCE_S)
    worker.submit(update("u"))
    # When the next one is sent ahead, and its leader dies before it is durable
    leader.send_ahead(model(2, size=SIZE))
    until(lambda: worker.bytes_down > 2 * SIZE)
    assert worker.wait_model((STARTED, 1, 1, 0), 0.2) is None
    leader.close()
    # Then the worker has that of the leader after it, as soon as this one is published
    successor, its_own = ports.leader(broker), model(2, epoch=2, attempt=1, size=SIZE)
    successor.send_ahead(its_own)
    successor.publish_model(its_own)
    assert worker.wait_model((STARTED, 1, 1, 0), PATIENCE_S).body == its_own.body


def test_what_was_not_acked_comes_again_to_the_next_leader_once(broker, ports, until, waiting):
    # Given a leader that is gone between taking an update and acking it, and parts of another whose
    # sender has not come to the end
    worker, first = ports.worker(broker), ports.leader(broker)
    worker.submit(large("u"))
    first.consume(8)
    assert first.receive(PATIENCE_S).envelope.message_id == "u"
    half = large("half")
    parts = Parts.anew(half.size)
    pieces = list(parts.cut(half))
    names = worker._topology
    worker._publisher.publish(names.parts.route, pieces[:2])
    first.close()
    # When another leads, and the sender goes on, and sends one part twice
    second = ports.leader(broker)
    second.consume(8)
    again = second.receive(PATIENCE_S)
    assert again.envelope.body == large("u").body
    assert again.delivery_count == 1
    worker._publisher.publish(names.parts.route, pieces[1:])
    worker._submit(parts.notice(half))
    other = second.receive(PATIENCE_S)
    assert other.envelope.body == half.body
    # Then each came once, and nothing is left
    second.ack([again, other])
    assert second.receive(0.3) is None
    second.close()
    until(lambda: waiting() == [0, 0])


@pytest.mark.nightly
def test_a_connection_that_breaks_again_and_again_costs_neither_side_a_byte(
    fragile, federation, broker, ports, model, until, waiting
):
    with contextlib.closing(Proxy(fragile.url)) as network:
        through = RabbitMQBroker(network.url, federation)
        leader, worker = ports.leader(through), ports.worker(through)
        leader.consume(8)
        held = []
        for i in range(4):
            # When the network fails while an update and a model are on their way
            worker.submit(large(str(i)))
            network.reset()
            leader.publish_model(model(i + 1, size=SIZE))
            network.reset()
            held.append(leader.receive(PATIENCE_S))
            assert held[-1].envelope.body == large(str(i)).body
            got = worker.wait_model((STARTED, 1, i, 0), PATIENCE_S)
            assert got.body == model(i + 1, size=SIZE).body
        # Then what is in hand does not come a second time, though the broker sends it again. The
        # leader may have taken it from a connection that was already lost, where no ack counts.
        # Queues keep their order, so the leader has seen all again when a later update is whole.
        worker.submit(large("last"))
        held.append(leader.receive(PATIENCE_S))
        assert held[-1].envelope.message_id == "last"
        leader.ack(held)
        leader.close()
        until(lambda: waiting() == [0, 0])


@pytest.mark.slow
def test_parts_whose_sender_is_gone_are_forgotten_and_an_update_without_parts_is_told_of(
    broker, ports, names, until, waiting, monkeypatch
):
    monkeypatch.setattr("fluffle.broker.rabbitmq.transfers.update_receiver.FORGOTTEN_S", 0.3)
    monkeypatch.setattr("fluffle.broker.rabbitmq.transfers.update_receiver.MISSING_S", 0.5)
    leader, worker = ports.leader(broker), ports.worker(broker)
    leader.consume(8)
    whole = large("u")
    parts = Parts.anew(whole.size)
    pieces = list(parts.cut(whole))
    worker._publisher.publish(names.parts.route, pieces[:2])

    def forgotten():
        assert leader.receive(0.1) is None
        return not leader._in_parts._transfers and waiting() == [0, 0]

    until(forgotten)
    # When it was alive after all, and one whose parts were lost comes as well
    worker._publisher.publish(names.parts.route, pieces[2:])
    worker._submit(parts.notice(whole))
    worker._submit(Parts.anew(SIZE).notice(large("v")))
    # Then the leader hears of both that they are incomplete
    for name in "uv":
        got = leader.receive(PATIENCE_S)
        assert (got.envelope.message_id, got.envelope.incomplete) == (name, True)
        leader.reject(got, "incomplete")
    leader.close()
    until(lambda: waiting() == [0, 0])


def test_an_update_whose_parts_are_still_to_come_is_passed_by_others(broker, ports, update):
    # Given one whose parts are not there yet, twice, as after a lost confirm
    leader, worker = ports.leader(broker), ports.worker(broker)
    whole = large("u")
    parts = Parts.anew(whole.size)
    for _ in range(2):
        worker._submit(parts.notice(whole))
    for name in "abc":
        worker.submit(update(name))
    # When a leader takes several
    leader.consume(8)
    others = [leader.receive(PATIENCE_S) for _ in range(3)]
    # Then the others come, and it does as soon as it is whole, once
    assert [got.envelope.message_id for got in others] == ["a", "b", "c"]
    pieces = list(parts.cut(whole))
    worker._publisher.publish(worker._topology.parts.route, pieces)
    assert leader.receive(PATIENCE_S).envelope.body == whole.body
    assert leader.receive(0.3) is None


def test_an_update_that_awaits_its_parts_across_a_reconnect_comes_once_as_a_redelivery(
    rabbit, proxy, federation, ports, names, update
):
    # Given a leader that has the notice of an update, because it has the update behind it
    leader = ports.leader(RabbitMQBroker(proxy.url, federation))
    worker, whole = ports.worker(rabbit.broker), large("u")
    parts = Parts.anew(whole.size)
    worker._submit(parts.notice(whole))
    worker.submit(update("behind"))
    leader.consume(8)
    assert leader.receive(PATIENCE_S).envelope.message_id == "behind"
    # When the parts arrive only on its next connection
    proxy.reset()
    assert leader.receive(PATIENCE_S).envelope.message_id == "behind"
    worker._publisher.publish(names.parts.route, parts.cut(whole))
    # Then the leader gets the new delivery, and not that of the lost connection
    got = leader.receive(PATIENCE_S)
    assert got.envelope.body == whole.body
    assert got.delivery_count > 0
    assert leader.receive(0.3) is None


def test_parts_that_are_acked_while_others_come_hand_none_back(
    fragile, federation, broker, ports, names, monkeypatch
):
    # Given parts that nobody needs, and a leader to whom each takes a while
    monkeypatch.setattr("fluffle.broker.rabbitmq.transfers.update_receiver._AHEAD", 16)
    worker = ports.worker(broker)
    first = ports.leader(broker)
    parts = [Envelope(bytes(100_000), message_id=str(i)) for i in range(40)]
    # If the queue appears in the middle of a batch, the worker publishes some parts twice.
    worker._publisher.publish(names.parts.route, parts[:1])
    worker._publisher.publish(names.parts.route, parts[1:])
    first.close()
    before = []
    arrived = PartsConsumer._arrived

    def see(consumer, channel, method, properties, body):
        before.append(properties.headers.get("x-delivery-count", 0))
        arrived(consumer, channel, method, properties, body)

    monkeypatch.setattr(PartsConsumer, "_arrived", see)
    with contextlib.closing(Proxy(fragile.url)) as network:
        leader = ports.leader(RabbitMQBroker(network.url, federation))
        network.delay(0.01)
        # When it acks them as they come
        leader.consume(8)
        deadline = time.monotonic() + PATIENCE_S
        while len(before) < 40 and time.monotonic() < deadline:
            assert leader.receive(0.1) is None
    # Then each was sent once: what comes back too often is deleted
    assert before == [0] * 40


def test_a_model_whose_parts_are_gone_is_passed_over_for_the_next(broker, ports, model, names):
    # Given a notice whose parts were deleted with their stream
    leader, worker = ports.leader(broker), ports.worker(broker)
    leader.publish_model(model(1, size=SIZE))
    assert worker.wait_model(None, PATIENCE_S)
    gone = Parts("feedfeedfeedfeed", SIZE, offset=10_000)
    leader._models._publish(gone.notice(model(2, size=SIZE)))
    assert worker.wait_model((STARTED, 1, 1, 0), 0.5) is None
    with contextlib.closing(
        pika.BlockingConnection(pika.URLParameters(broker._settings.url))
    ) as one:
        one.channel().queue_delete(names.model_parts.name)
    # When the next model is published
    leader.publish_model(model(3, size=SIZE))
    # Then the worker has it
    assert worker.wait_model((STARTED, 1, 1, 0), PATIENCE_S).body == model(3, size=SIZE).body


def headers_in(channel, stream):
    """Reads one message at a time, because pika rejects unread ones, which a stream forbids."""
    channel.basic_qos(prefetch_count=1)
    first = {"x-stream-offset": "first"}
    for method, sent_as, _ in channel.consume(
        stream, arguments=first, inactivity_timeout=PATIENCE_S
    ):
        yield sent_as.headers
        channel.basic_ack(method.delivery_tag)


def test_a_late_part_of_an_earlier_leader_is_not_taken_for_the_beginning_of_a_model(
    rabbit, ports, model, names, monkeypatch
):
    monkeypatch.setattr("fluffle.broker.rabbitmq.transfers.parts_stream.ANSWER_S", 0.5)
    leader, sent = ports.leader(rabbit.broker), model(1, size=SIZE)
    assert leader._models._parts.exists()
    with contextlib.closing(rabbit.connect()) as connection, ThreadPoolExecutor(1) as pool:
        stream = headers_in(connection.channel(), names.model_parts.name)
        # Given a leader that has marked where its parts begin, but cannot yet look for the mark
        may_look = threading.Event()
        leader._consuming.call(lambda: may_look.wait(PATIENCE_S))
        published = pool.submit(leader.publish_model, sent)
        next(filter(Parts.of, stream))
        # When a part of another model arrives behind the mark
        leader._publisher.publish(names.model_parts.route, [next(Parts.anew(SIZE, 10).cut(sent))])
        may_look.set()
        published.result(PATIENCE_S)
        # Then the notice points to a mark of its own parts, and a worker gets the model
        parts = Parts.of(leader.latest_model(PATIENCE_S).headers)
        mark = next(one for one in stream if one["x-stream-offset"] == parts.offset)
        assert Parts.of(mark).name == parts.name
    assert ports.worker(rabbit.broker).wait_model(None, PATIENCE_S).body == sent.body


def turn_with(size, number=1):
    """A turn with this many random bytes for its client."""
    own = {"own/bytes": np.frombuffer(np.random.default_rng(number).bytes(size), np.uint8)}
    run = RunStamp(run_id="run", run_started=STARTED, epoch=1)
    name = f"run:{number}:0"
    return Assignment(run=run, assignment_id=name, client="0", turn=number, version=0, tensors=own)


def test_turns_of_any_size_arrive_whole_also_after_a_workers_death(broker, ports):
    # Given a short turn, a long one, and two that need parts
    leader = ports.leader(broker)
    turns = [turn_with(size, i) for i, size in enumerate((10, 500_000, SIZE, SIZE), 1)]
    leader.assign([Envelope.of(turn) for turn in turns], 600.0)
    # When a worker takes them all and dies, another gets the same bytes
    for name in ("first", "second"):
        worker = broker.worker(name, len(turns))
        with contextlib.closing(worker):
            got = [worker.receive_assignment(PATIENCE_S).envelope for _ in turns]
            assert sorted(bytes(one.body) for one in got) == sorted(map(encode, turns))


def test_a_turn_whose_parts_are_gone_is_dropped(broker, ports, names):
    # Given a notice whose place in the stream holds the parts of a later turn
    leader, later = ports.leader(broker), turn_with(SIZE, 2)
    notice = Parts.anew(SIZE).notice(Envelope.of(turn_with(10)))
    leader._publisher.publish(names.assignments.route, [notice])
    leader.assign([Envelope.of(later)], 600.0)
    # Then a worker with one slot goes on to the later turn
    with contextlib.closing(broker.worker("only", 1)) as worker:
        assert worker.receive_assignment(PATIENCE_S) is None
        assert worker.receive_assignment(PATIENCE_S).envelope.body == encode(later)
