"""A client's state on its way from the leader to the worker that asks for it."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from fluffle.broker import Closed, Envelope
from fluffle.broker.rabbitmq.broker import RabbitMQBroker
from tests.broker.conftest import PATIENCE_S
from tests.broker.state_requests import answering, fetched, request, state_of


def test_each_slot_gets_the_state_that_it_has_asked_for(harness, ports):
    leader = ports.leader(harness.broker)
    workers = [ports.worker(harness.broker, name) for name in ("w1", "w2")]
    clients = ["1", "1000", "524288", "524289", "3000001", "9000000"]
    with answering(leader), ThreadPoolExecutor(len(clients)) as slots:
        states = slots.map(fetched, workers * 3, clients, timeout=PATIENCE_S)
        assert [*states] == [state_of(client) for client in clients]


@pytest.mark.nightly
def test_a_request_that_is_lost_is_repeated(harness, ports):
    with answering(ports.leader(harness.broker), ignores=1):
        assert fetched(ports.worker(harness.broker), "10") == state_of("10")


def test_a_wait_ends_when_the_state_is_not_wanted_or_the_port_is_closed(harness, ports):
    assert ports.leader(harness.broker).can_send_states()
    worker = ports.worker(harness.broker)
    wanted = iter([True, False])
    assert worker.fetch_state(request("1"), lambda: next(wanted)) is None
    with pytest.raises(Closed):
        worker.fetch_state(request("1"), lambda: worker.close() or True)


@pytest.mark.rabbitmq
def test_a_download_that_breaks_off_begins_again(rabbit, ports, proxy, federation):
    worker = ports.worker(RabbitMQBroker(proxy.url, federation))
    proxy.reset_at(down=[3_000_000])
    with answering(ports.leader(rabbit.broker)) as answered:
        assert fetched(worker, "20000000") == state_of("20000000")
    assert len(answered) >= 2


@pytest.mark.rabbitmq
def test_a_request_that_becomes_overdue_in_an_outage_is_answered_afterwards(
    rabbit, ports, proxy, federation, monkeypatch
):
    monkeypatch.setattr("fluffle.broker.rabbitmq.transfers.client_states.ASK_AGAIN_S", 0.0)
    worker = ports.worker(RabbitMQBroker(proxy.url, federation))
    leader = ports.leader(rabbit.broker)
    assert leader.can_send_states()
    leader.consume(8)

    def outage():
        """At each ``yield``, the worker waits once, and then repeats an overdue request."""
        while leader.receive(0.05) is None:
            yield True
        proxy.refuse(True)
        proxy.reset()
        while worker._states.open_channel:
            yield True
        yield True
        proxy.refuse(False)
        with answering(leader):
            while True:
                yield True

    with closing(outage()) as wanted:
        assert worker.fetch_state(request("7"), lambda: next(wanted)).body == state_of("7")


@pytest.mark.rabbitmq
def test_a_repeated_request_is_answered_once_and_a_worker_that_is_gone_holds_nobody_up(
    rabbit, ports
):
    leader, gone = ports.leader(rabbit.broker), ports.worker(rabbit.broker)
    assert leader.can_send_states()
    leader.consume(8)
    with ThreadPoolExecutor(1) as slot:
        waits = slot.submit(fetched, gone, "5000000")
        asked = leader.receive(PATIENCE_S).envelope
        gone.close()
        assert isinstance(waits.exception(PATIENCE_S), Closed)
        leader.send_state(asked, lambda: Envelope(state_of("5000000")))
        waits = slot.submit(fetched, ports.worker(rabbit.broker, "w2"), "7")
        while (asked := leader.receive(PATIENCE_S).envelope).body != b"7":
            pass
        made = []
        for _ in range(2):
            leader.send_state(asked, lambda: made.append(1) or Envelope(state_of("7")))
        assert waits.result(PATIENCE_S) == state_of("7")
    assert made == [1]


@pytest.mark.rabbitmq
@pytest.mark.nightly
def test_a_deleted_exchange_comes_back(rabbit, ports):
    worker = ports.worker(rabbit.broker)
    with answering(ports.leader(rabbit.broker)):
        assert fetched(worker, "7") == state_of("7")
        with closing(rabbit.connect()) as connection:
            connection.channel().exchange_delete(rabbit.topology.states)
        assert fetched(worker, "8") == state_of("8")
        assert fetched(ports.worker(rabbit.broker, "w2"), "9") == state_of("9")
