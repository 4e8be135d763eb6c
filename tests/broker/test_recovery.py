"""Broken channels, broken networks, killed brokers: the ports carry on and lose nothing."""

import contextlib
import logging
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pika
import pytest

from fluffle.broker import Envelope, LeadershipLost, MessageTooLarge, Recalled
from fluffle.broker.rabbitmq.broker import RabbitMQBroker
from fluffle.broker.topology import Topology
from tests.broker.frames import CONFIRM

pytestmark = pytest.mark.rabbitmq

PATIENCE_S = 20.0
STARTED = 1_795_410_451_550
A_WHILE_S = 0.4
#: The end of a frame with channel.close-ok.
CHANNEL_CLOSED = b"\0\0\0\x04\0\x14\0\x29\xce"


def receive(port, count):
    got = [port.receive(PATIENCE_S) for _ in range(count)]
    assert all(got), f"only {sum(d is not None for d in got)} of {count} came"
    return got


def test_a_channel_that_the_broker_closes_is_opened_again(rabbit, ports, update, until):
    # Given a leader with an update in hand
    leader, worker = ports.leader(rabbit.broker), ports.worker(rabbit.broker)
    leader.consume(10)
    worker.submit(update("u"))
    (held,) = receive(leader, 1)
    # When the broker closes its channel (an ack of a message that never was: 406)
    leader._consuming.call(lambda: leader._updates.channel.basic_ack(4711))
    # Then it says so, the update comes again, and the old receipt is void
    (again,) = receive(leader, 1)
    assert again.envelope.body == b"u"
    assert again.delivery_count == 1
    leader.ack([held])
    leader.ack([again])
    worker.submit(update("v"))
    assert receive(leader, 1)[0].envelope.body == b"v"
    assert any("PRECONDITION_FAILED" in text for text in rabbit.status)


def test_an_update_that_waits_for_the_broker_can_be_recalled(rabbit, proxy, ports, update, until):
    # Given an update that waits, because the broker is away
    leader = ports.leader(rabbit.broker)
    leader.consume(10)
    worker = ports.worker(RabbitMQBroker(proxy.url, rabbit.topology.federation))
    allowed = threading.Event()
    allowed.set()
    worker.submit_only_if(allowed.is_set)
    proxy.refuse(True)
    proxy.reset()
    until(lambda: not worker._publishing.is_up)
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(worker.submit, update("recalled"))
        until(lambda: bool(worker._publisher._waiting))
        # When it is no longer allowed, and the broker returns
        allowed.clear()
        proxy.refuse(False)
        with pytest.raises(Recalled):
            waiting.result(PATIENCE_S)
    # Then only a later update arrives
    allowed.set()
    worker.submit(update("later"))
    assert receive(leader, 1)[0].envelope.body == b"later"


def test_of_updates_in_the_queue_no_more_than_are_ahead_are_sent(
    rabbit, proxy, ports, update, until
):
    # Given twenty updates, and a leader that may have two of them here beside those in hand
    worker = ports.worker(rabbit.broker)
    ports.leader(rabbit.broker).close()
    for i in range(20):
        worker.submit(update(str(i)))
    leader = ports.leader(RabbitMQBroker(proxy.url, rabbit.topology.federation))
    leader.consume(8, ahead=2)
    held = []
    for taken in range(6):
        # Then the others are in the queue, after each that is taken
        until(lambda taken=taken: rabbit.ready("updates") == 20 - taken - 2)
        held += receive(leader, 1)
    # And the queue still has a consumer, by which others see that somebody leads
    with contextlib.closing(rabbit.connect()) as connection:
        queue = connection.channel().queue_declare(rabbit.topology.updates.name, passive=True)
        assert queue.method.consumer_count > 0
    # When the connection breaks, what was in hand comes again, and the same holds
    proxy.reset()
    again = []
    while len(again) < 6:
        again += [d for d in receive(leader, 1) if d.delivery_count]
    until(lambda: rabbit.ready("updates") == 20 - 6 - 2)
    # And when all are acked, two are here
    leader.ack([*held, *again])
    until(lambda: rabbit.ready("updates") == 20 - 6 - 2)
    rest = []
    while len(rest) < 14:
        rest += receive(leader, 1)
        leader.ack(rest)
    assert len({delivery.envelope.body for delivery in [*again, *rest]}) == 20


def test_what_is_acked_at_once_hands_no_other_update_back(rabbit, proxy, ports, update):
    # Given a leader far from its broker, of whose updates two may lie here
    worker = ports.worker(rabbit.broker)
    ports.leader(rabbit.broker).close()
    for i in range(12):
        worker.submit(update(str(i)))
    leader = ports.leader(RabbitMQBroker(proxy.url, rabbit.topology.federation))
    proxy.delay(0.02)
    leader.consume(8, ahead=2)
    got = []
    for _ in range(12):
        # When it acks each before the broker has answered to its being taken
        got += receive(leader, 1)
        asked = threading.Event()
        leader._consuming.call(asked.set)
        assert asked.wait(PATIENCE_S)
        leader.ack(got[-1:])
    # Then each was sent once: what comes back too often is dead-lettered
    assert {delivery.envelope.body for delivery in got} == {str(i).encode() for i in range(12)}
    assert [delivery.delivery_count for delivery in got] == [0] * 12


def test_a_deleted_queue_is_noticed_and_made_again(rabbit, ports, update, until):
    leader, worker = ports.leader(rabbit.broker), ports.worker(rabbit.broker)
    leader.consume(10)
    leader.assign([Envelope(b"turn 1")], 60)
    worker.ack(worker.receive_assignment(PATIENCE_S))
    with contextlib.closing(rabbit.connect()) as connection:
        for queue in (rabbit.topology.updates, rabbit.topology.assignments):
            connection.channel().queue_delete(queue.name)
    worker.submit(update("u"))
    assert receive(leader, 1)[0].envelope.body == b"u"
    leader.assign([Envelope(b"turn 2")], 60)
    assert worker.receive_assignment(PATIENCE_S).envelope.body == b"turn 2"


def test_what_was_not_confirmed_is_published_again(rabbit, proxy, ports, update, until):
    # Given a worker whose network swallows what the broker says
    leader = ports.leader(rabbit.broker)
    worker = ports.worker(RabbitMQBroker(proxy.url, rabbit.topology.federation))
    worker.submit(update("before"))
    proxy.deafen()
    with ThreadPoolExecutor() as pool:
        # When it submits an update, which the broker has, but whose confirm is lost
        waiting = pool.submit(worker.submit, update("u"))
        until(lambda: rabbit.ready("updates") == 2)
        assert not waiting.done()
        # And its connection breaks
        proxy.reset()
        # Then it submits it again, and then it is confirmed
        waiting.result(PATIENCE_S)
    leader.consume(10)
    assert [d.envelope.body for d in receive(leader, 3)] == [b"before", b"u", b"u"]


@pytest.mark.slow
def test_a_leader_whose_network_broke_takes_its_own_lock_again(rabbit, proxy, ports, update):
    # Given a leader whose connections break without the broker noticing
    broker = RabbitMQBroker(proxy.url, rabbit.topology.federation, heartbeat_s=1)
    leader, worker = ports.leader(broker), ports.worker(rabbit.broker)
    leader.consume(10)
    proxy.part()
    # When the broker still keeps the lock for its old connection
    worker.submit(update("u"))
    # Then it waits for it, and leads on
    assert receive(leader, 1)[0].envelope.body == b"u"
    leader.publish_model(Envelope(b"?"))


@pytest.mark.slow
def test_a_leader_that_was_replaced_hears_of_it(rabbit, proxy, ports, caplog):
    # Given a leader, and somebody who waits for the lead
    caplog.set_level(logging.INFO, "fluffle")
    broker = RabbitMQBroker(proxy.url, rabbit.topology.federation, heartbeat_s=1)
    leader = ports.leader(broker)
    leader.consume(10)
    with contextlib.closing(rabbit.connect()) as connection:
        connection.channel().basic_consume(
            rabbit.topology.aggregator.name, lambda *_: None, auto_ack=True
        )
        # When the leader's network breaks, and the other is quicker
        proxy.reset()
        # Then the leader does not lead any more
        with pytest.raises(LeadershipLost):
            leader.receive(PATIENCE_S)
        with pytest.raises(LeadershipLost):
            leader.publish_model(Envelope(b"?"))
    # And its log says who has the lead
    assert "another connection has the lead" in caplog.text
    assert "leads again" not in caplog.text


def _consumers(rabbit, queue):
    # The broker closes the channel or the connection while the queue is missing or begins.
    with contextlib.suppress(pika.exceptions.AMQPError), rabbit.connect() as connection:
        return connection.channel().queue_declare(queue, passive=True).method.consumer_count
    return 0


def test_a_leader_that_the_broker_lets_go_of_takes_the_lead_again(rabbit, ports, update, until):
    # Given a leader that the broker serves no more, silently: its queue was made anew
    leader, worker = ports.leader(rabbit.broker), ports.worker(rabbit.broker)
    leader.consume(10)
    with contextlib.closing(rabbit.connect()) as connection:
        connection.channel().queue_delete(rabbit.topology.aggregator.name)
    # Then it is served again, and leads on; and nobody else does
    until(lambda: _consumers(rabbit, rabbit.topology.aggregator.name) == 1)
    assert not ports.aggregator(rabbit.broker).lead(0)
    worker.submit(update("u"))
    assert receive(leader, 1)[0].envelope.body == b"u"


@pytest.mark.nightly
def test_a_leader_keeps_the_lead_while_a_slow_network_brings_updates(
    rabbit, proxy, ports, update, said
):
    # Given a leader that hears its broker at 650 kB/s
    leader, worker = (
        ports.leader(RabbitMQBroker(proxy.url, rabbit.topology.federation)),
        ports.worker(rabbit.broker),
    )
    proxy.delay(0.1)
    # When updates come that take longer than a probe is waited for, one behind the other
    for name in "abc":
        worker.submit(update(name, size=2_200_000))
    leader.consume(10)
    # Then it gets them all, and has led all the time
    assert len(receive(leader, 3)) == 3
    assert not [text for text in said if "lead" in text]


@pytest.mark.slow
def test_of_many_who_want_the_lead_one_has_it_and_then_the_next(rabbit, ports):
    # Given five that want the lead at once
    five = [ports.aggregator(rabbit.broker) for _ in range(5)]
    with ThreadPoolExecutor(5) as pool:
        led = list(pool.map(lambda port: port.lead(1), five))
    assert sum(led) == 1
    # When the one that has it goes, and one of those that wait tries again
    five[led.index(True)].close()
    rest = [port for port, leads in zip(five, led, strict=True) if not leads]
    # Then it leads, and the others rest and do not
    assert rest[0].lead(PATIENCE_S)
    assert not rest[1].lead(0)


@pytest.mark.slow
def test_four_seconds_of_training_under_a_heartbeat_of_one_cost_nothing(rabbit, ports, update):
    # Given connections that die when they miss two heartbeats of 1 s
    broker = RabbitMQBroker(rabbit.node.url, rabbit.topology.federation, heartbeat_s=1)
    leader, worker = ports.leader(broker), ports.worker(broker)
    leader.consume(10)
    leader.assign([Envelope(b"turn")], 60)
    turn = worker.receive_assignment(PATIENCE_S)
    worker.submit(update("before"))
    (held,) = receive(leader, 1)
    rabbit.status.clear()
    # When the thread that uses both is busy for 4 s
    end = time.monotonic() + 4
    while time.monotonic() < end:
        sum(range(10_000))
    # Then the receipts are still good and nothing was reconnected
    worker.submit(update("after"))
    worker.ack(turn)
    leader.ack([held])
    assert receive(leader, 1)[0].delivery_count == 0
    assert rabbit.status == []


@pytest.mark.slow
def test_a_killed_broker_that_comes_back_has_lost_nothing(
    fragile, ports, update, model, federation, said, until
):
    # Given a federation at work (3.10.8 may forget queues that are younger than 3 s)
    broker = RabbitMQBroker(fragile.url, federation)
    leader, worker = ports.leader(broker), ports.worker(broker, slots=2)
    leader.consume(10)
    threading.Event().wait(3.5)
    leader.publish_model(model(1))
    worker.wait_model(None, PATIENCE_S)
    leader.assign([Envelope(b"taken"), Envelope(b"waits")], 600)
    turns = [worker.receive_assignment(PATIENCE_S) for _ in range(2)]
    for name in ("acked", "held"):
        worker.submit(update(name))
    acked, held = receive(leader, 2)
    leader.ack([acked])
    worker.submit(update("queued"))
    (queued,) = receive(leader, 1)
    # (an ack has no confirm, and counts once the broker has it on its disk)
    until(lambda: f"{federation}.updates\t2\n" in fragile.ctl("list_queues", "name", "messages"))
    with ThreadPoolExecutor() as pool:
        # When the broker is killed, and everybody goes on in the meantime
        fragile.kill()
        submitting = pool.submit(worker.submit, update("meanwhile"))
        publishing = pool.submit(leader.publish_model, model(2))
        threading.Event().wait(A_WHILE_S)
        assert not submitting.done()
        leader.ack([held])  # too late: this receipt is void
        fragile.start()
        # Then all is there again but what was acked
        submitting.result(PATIENCE_S)
        publishing.result(PATIENCE_S)
    again = receive(leader, 3)
    assert {d.envelope.body for d in again} == {b"held", b"queued", b"meanwhile"}
    # And what was here before says so: it is no second message
    assert {d.envelope.body for d in again if d.delivery_count > 0} >= {b"held", b"queued"}
    leader.ack([queued])  # void as well
    leader.ack(again)
    assert leader.receive(A_WHILE_S) is None
    # The turns too
    retaken = [worker.receive_assignment(PATIENCE_S) for _ in range(2)]
    assert {d.envelope.body for d in retaken} == {b"taken", b"waits"}
    worker.ack(turns[0])
    worker.ack(retaken[0])
    # And models, for those who were there and those who come
    assert worker.wait_model((STARTED, 1, 1, 0), PATIENCE_S).body == b"model 2.0"
    late = ports.worker(broker, "late")
    assert late.wait_model((STARTED, 1, 1, 0), PATIENCE_S).body == b"model 2.0"
    assert any("lost" in text for text in said)
    assert any("connected again" in text for text in said)


def test_a_message_that_no_parts_can_carry_is_refused_with_the_setting_that_helps(
    fragile, ports, update, model, federation, monkeypatch
):
    monkeypatch.setattr("fluffle.broker.rabbitmq.amqp.publisher.MIN_PART_BYTES", 2_000_000)
    monkeypatch.setattr("fluffle.broker.parts.LARGE_BYTES", 4_000_000)
    broker = RabbitMQBroker(fragile.url, federation)
    leader, worker = ports.leader(broker), ports.worker(broker)
    with pytest.raises(MessageTooLarge, match=r"3 MB .* 1.05 MB, .* max_message_size") as caught:
        leader.publish_model(model(1, size=3_000_000))
    assert "\n" not in str(caught.value)
    with pytest.raises(MessageTooLarge, match="max_message_size"):
        worker.submit(update("u", size=3_000_000))
    # And nothing else suffers
    leader.publish_model(model(2))
    worker.submit(update("v"))
    leader.consume(1)
    assert receive(leader, 1)[0].envelope.body == b"v"
    assert worker.wait_model(None, PATIENCE_S).body == b"model 2.0"


@pytest.mark.nightly
def test_a_broker_short_of_memory_stops_publishers_only(
    fragile, ports, update, until, federation, said
):
    # Given an update that waits, and a broker that runs out of memory
    broker = RabbitMQBroker(fragile.url, federation)
    leader, worker = ports.leader(broker), ports.worker(broker)
    worker.submit(update("before"))
    fragile.run_out_of_memory()
    with ThreadPoolExecutor() as pool:
        # When a worker submits, it waits and says so
        waiting = pool.submit(worker.submit, update("after"))
        until(lambda: any("so it accepts no messages" in text for text in said))
        assert not waiting.done()
        # While what is there can be received and acked
        leader.consume(1)
        leader.ack(receive(leader, 1))
        # And who would lead another federation is not told that somebody else does
        other = ports.aggregator(RabbitMQBroker(fragile.url, f"{federation}-2"))
        assert not other.lead(1.0)
        assert not other.outranked
        # Until there is memory again
        fragile.ctl("set_vm_memory_high_watermark", "0.4")
        assert other.lead(PATIENCE_S)
        waiting.result(PATIENCE_S)
        until(lambda: any("the broker accepts messages again" in text for text in said))
    assert receive(leader, 1)[0].envelope.body == b"after"


@pytest.mark.slow
def test_a_leader_goes_on_with_updates_while_its_turns_cannot_leave(
    fragile, ports, update, until, federation, said
):
    # Given a broker that runs out of memory, with an update that waits
    broker = RabbitMQBroker(fragile.url, federation)
    leader, worker = ports.leader(broker), ports.worker(broker)
    worker.submit(update("before"))
    fragile.run_out_of_memory()
    # When the leader issues a turn, it is not held up, and makes room
    leader.assign([Envelope(b"turn 1")], 600)
    until(lambda: any("so it accepts no messages" in text for text in said))
    leader.assign([Envelope(b"turn 2")], 600)
    leader.consume(1)
    leader.ack(receive(leader, 1))
    assert worker.receive_assignment(A_WHILE_S) is None
    # Then both turns arrive once there is memory again
    fragile.ctl("set_vm_memory_high_watermark", "0.4")
    turns = []
    for _ in range(2):
        turns.append(worker.receive_assignment(PATIENCE_S))
        worker.ack(turns[-1])
    assert {turn.envelope.body for turn in turns} == {b"turn 1", b"turn 2"}


def test_turns_that_were_not_confirmed_are_published_again(rabbit, proxy, ports):
    # Given a leader whose network swallows what it says
    leader = ports.leader(RabbitMQBroker(proxy.url, rabbit.topology.federation))
    worker = ports.worker(rabbit.broker)
    proxy.swallow()
    # When it issues a turn, and its connection breaks
    leader.assign([Envelope(b"turn")], 600)
    assert worker.receive_assignment(A_WHILE_S) is None
    proxy.reset()
    # Then the turn arrives all the same
    assert worker.receive_assignment(PATIENCE_S).envelope.body == b"turn"


@pytest.mark.slow
def test_a_publisher_that_is_stopped_for_longer_than_its_patience_connects_anew_and_loses_nothing(
    fragile, ports, update, until, federation, said
):
    # Given a broker without memory, and a worker that gives up connections that are blocked for 1 s
    leader = ports.leader(RabbitMQBroker(fragile.url, federation))
    url = f"{fragile.url}?blocked_connection_timeout=1"
    worker = ports.worker(RabbitMQBroker(url, federation))
    worker.submit(update("before"))
    fragile.run_out_of_memory()
    with ThreadPoolExecutor() as pool:
        # When it submits again, and has given up twice
        waiting = pool.submit(worker.submit, update("after"))
        until(lambda: sum("lost" in text for text in said) >= 2)
        assert not waiting.done()
        # And then there is memory again
        fragile.ctl("set_vm_memory_high_watermark", "0.4")
        # Then the update is confirmed, and there
        waiting.result(PATIENCE_S)
    leader.consume(10)
    assert {d.envelope.body for d in receive(leader, 2)} == {b"before", b"after"}


def test_a_broker_that_was_emptied_is_set_up_again(rabbit, ports, update, model, until):
    # Given a federation at work
    leader, worker = ports.leader(rabbit.broker), ports.worker(rabbit.broker)
    leader.consume(10)
    leader.publish_model(model(1))
    worker.wait_model(None, PATIENCE_S)
    # When somebody deletes all that is shared
    topology = Topology(rabbit.topology.federation)
    with contextlib.closing(rabbit.connect()) as connection:
        channel = connection.channel()
        for queue in topology.shared:
            channel.queue_delete(queue.name)
        for exchange in topology.exchanges:
            channel.exchange_delete(exchange)
    # Then the leader makes it anew as soon as it needs it, and the work goes on
    worker.submit(update("u"))
    assert receive(leader, 1)[0].envelope.body == b"u"
    leader.assign([Envelope(b"turn")], 60)
    assert worker.receive_assignment(PATIENCE_S).envelope.body == b"turn"


@pytest.mark.nightly
def test_a_slow_network_keeps_nobody_from_leading(rabbit, proxy, ports, model):
    # Given a model that was published before, and a network with a round trip of 0.8 s
    first = ports.leader(rabbit.broker)
    first.publish_model(model(3))
    first.close()
    port = ports.aggregator(RabbitMQBroker(proxy.url, rabbit.topology.federation))
    proxy.delay(0.4)
    # When an aggregator asks for the lead, which nobody has
    # Then it gets it, however short its patience
    assert port.lead(0.5)
    # And sees the model, although that takes longer than it would wait for one
    assert port.latest_model(0.5).headers["version"] == 3
    # And who asks now hears that another leads
    other = ports.aggregator(rabbit.broker)
    assert not other.lead(0.2)


@pytest.mark.slow
def test_an_update_that_one_channel_always_refuses_is_sent_on_another(
    rabbit, proxy, ports, update, monkeypatch, said, until
):
    # Given a channel that answers with basic.nack, as on a cluster of 3.x after a node's death
    refusing = set()

    def refuse(data, connection):
        if CONFIRM.search(data):
            refusing.add(connection)
        if CHANNEL_CLOSED in data and connection in refusing:
            proxy.rewrite = lambda data, _: data
        return CONFIRM.sub(lambda frame: frame[1] + b"\x78" + frame[2], data)

    ports.leader(rabbit.broker)
    worker = ports.worker(RabbitMQBroker(proxy.url, rabbit.topology.federation))
    monkeypatch.setattr("fluffle.broker.rabbitmq.amqp.publisher.SILENT_S", 0.5)
    proxy.rewrite = refuse
    # When the worker sends an update, then it does not wait for ever
    worker.submit(update("u"))
    until(lambda: any("the queue accepts messages again" in line for line in said))


@pytest.mark.slow
def test_the_newest_model_is_waited_for_while_it_comes(rabbit, proxy, ports, model):
    # Given a store with a large model, and a leader to whom it takes longer than its patience
    first = ports.leader(rabbit.broker)
    first.publish_model(model(3, size=4_000_000))
    first.close()
    leader = ports.leader(RabbitMQBroker(proxy.url, rabbit.topology.federation))
    proxy.delay(0.06)
    # Then it hears of it all the same: who takes it for none begins a run in the past
    assert leader.latest_model(2.0).headers["version"] == 3


@pytest.mark.slow
def test_who_waits_for_the_lead_keeps_nothing_of_its_tries(rabbit, ports, until):
    ports.leader(rabbit.broker)
    port = ports.aggregator(rabbit.broker)
    for _ in range(3):
        assert not port.lead(0.0)
    until(lambda: port._lock.channel is not None)
    channel = port._lock.channel
    # Tags of consumers, which pika keeps by another name in each release
    kept = [one for one in vars(channel).values() if isinstance(one, set)]
    assert len(kept) == 2
    until(lambda: not any(kept))
