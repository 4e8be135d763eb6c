"""A message is sent again if its confirm is lost, but not if the confirm is only late."""

import time
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing

import pytest

from fluffle.base.sizes import MIB
from fluffle.broker import Envelope
from fluffle.broker.rabbitmq.amqp import publisher
from fluffle.broker.rabbitmq.broker import RabbitMQBroker
from fluffle.schemas.messages import model_order
from tests.broker.conftest import PATIENCE_S
from tests.broker.far_worker import version
from tests.broker.frames import CONFIRM
from tests.broker.sized_updates import update_of
from tests.broker.state_requests import answering, fetched, state_of
from tests.proxy import Proxy

pytestmark = [pytest.mark.rabbitmq, pytest.mark.slow]

SILENT_S = 0.5


@pytest.fixture(autouse=True)
def _short_silence(monkeypatch):
    monkeypatch.setattr(publisher, "SILENT_S", SILENT_S)


@pytest.fixture
def far(proxy, federation):
    """The broker behind the proxy."""
    return RabbitMQBroker(proxy.url, federation)


def repetitions(said):
    return [line for line in said if "has not confirmed" in line]


def lose_confirms(proxy, said, after=0, times=1):
    """After so many more bytes to the broker, confirms are lost until so many repetitions."""
    start = proxy.up + after
    enough = len(repetitions(said)) + times

    def rewrite(data, _connection):
        is_lost = proxy.up >= start and len(repetitions(said)) < enough
        return CONFIRM.sub(b"", data) if is_lost else data

    proxy.rewrite = rewrite


def in_background(call, *arguments):
    """A call that waits for ever ends when its port is closed."""
    pool = ThreadPoolExecutor(1)
    future = pool.submit(call, *arguments)
    pool.shutdown(wait=False)
    return future


def test_a_whole_model_is_repeated_ever_more_rarely(far, proxy, ports, model, said, monkeypatch):
    leader = ports.leader(far)
    monkeypatch.setattr(publisher, "SILENT_S", 1.0)  # the log has whole seconds
    lose_confirms(proxy, said, times=2)
    in_background(leader.publish_model, model(1)).result(PATIENCE_S)
    assert leader.latest_model(PATIENCE_S).headers["version"] == 1
    first, second = repetitions(said)
    assert "for 1 s" in first
    assert "for 2 s" in second


@pytest.mark.parametrize("after", [0, MIB, 4 * MIB], ids=["beginning", "middle", "end"])
def test_the_parts_of_a_model_are_repeated(rabbit, far, proxy, ports, said, after):
    leader, worker = ports.leader(far), ports.worker(rabbit.broker)
    before = version(1)
    leader.publish_model(before)
    lose_confirms(proxy, said, after)
    # The repeated parts shift the place of the next model in the stream.
    for number in (2, 3):
        model = version(number, 4 * MIB)
        in_background(leader.publish_model, model).result(PATIENCE_S)
        assert worker.wait_model(model_order(before.headers), PATIENCE_S).sha256() == model.sha256()
        before = model
    assert any("parts" in line for line in repetitions(said))


def test_the_parts_of_an_update_are_repeated(rabbit, far, proxy, ports, said, until):
    leader, worker = ports.leader(rabbit.broker), ports.worker(far)
    leader.consume(8)
    until(lambda: worker._publisher.takes_parts(rabbit.topology.parts.route))
    update = update_of(4 * MIB)
    lose_confirms(proxy, said, after=MIB)
    in_background(worker.submit, update).result(PATIENCE_S)
    delivery = leader.receive(PATIENCE_S)
    assert delivery.envelope.sha256() == update.sha256()
    leader.ack([delivery])
    assert leader.receive(0.2) is None
    assert repetitions(said)


def test_the_parts_of_a_state_are_repeated(rabbit, far, proxy, ports, said):
    leader, worker = ports.leader(far), ports.worker(rabbit.broker)
    lose_confirms(proxy, said, after=MIB)
    with answering(leader) as answered:
        state = in_background(fetched, worker, "6000000")
        if wait([state], PATIENCE_S).not_done:
            leader.close()  # or ``answering`` would wait for ever, too
    assert state.result(0) == state_of("6000000")
    assert answered == ["6000000"]
    assert repetitions(said)


def test_the_parts_of_a_turn_are_repeated(fragile, federation, ports, said):
    with closing(Proxy(fragile.url)) as proxy:
        leader = ports.leader(RabbitMQBroker(proxy.url, federation))
        worker = ports.worker(RabbitMQBroker(fragile.url, federation))
        turn = Envelope(state_of("3000000"))
        lose_confirms(proxy, said, after=turn.size + MIB)  # the first attempt is a whole message
        in_background(leader.assign, [turn], 60).result(PATIENCE_S)
        assert worker.receive_assignment(PATIENCE_S).envelope.body == turn.body
    assert any("parts" in line for line in repetitions(said))


def test_a_turn_for_whose_confirm_nobody_waits_is_repeated(rabbit, far, proxy, ports, said, until):
    leader = ports.leader(far)
    lose_confirms(proxy, said)
    leader.assign([Envelope(b"turn")], 60)
    until(lambda: rabbit.ready("assignments") == 2)
    until(lambda: any("confirms messages again" in line for line in said))


def test_a_slow_link_repeats_nothing(far, proxy, ports, model, said):
    leader = ports.leader(far)
    large = model(1, size=MIB // 2)
    proxy.limit(large.size / (5 * SILENT_S))
    leader.publish_model(large)
    assert not repetitions(said)
    assert proxy.up < 1.5 * large.size


def test_a_paced_upload_repeats_nothing(rabbit, far, proxy, ports, said, until):
    leader, worker = ports.leader(rabbit.broker), ports.worker(far)
    leader.consume(8)
    until(lambda: worker._publisher.takes_parts(rabbit.topology.parts.route))
    update = update_of(3 * MIB // 2)
    worker.pace(MIB // 3)
    worker.submit(update)
    assert not repetitions(said)
    assert proxy.up < 1.2 * update.size


def test_an_alarm_repeats_nothing(fragile, federation, ports, model, said, until):
    leader = ports.leader(RabbitMQBroker(fragile.url, federation))
    fragile.run_out_of_memory()
    try:
        published = in_background(leader.publish_model, model(1))
        until(lambda: any("so it accepts no messages" in line for line in said))
        time.sleep(3 * SILENT_S)
    finally:
        fragile.ctl("set_vm_memory_high_watermark", "0.4")
    published.result(PATIENCE_S)
    assert not repetitions(said)
