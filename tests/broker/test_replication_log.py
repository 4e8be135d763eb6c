"""The log of a run's ledger on RabbitMQ: everybody reads the same, from any place on."""

import pytest

from fluffle.broker import Envelope, Log
from fluffle.broker.rabbitmq.aggregator_port import RabbitMQAggregatorPort
from fluffle.broker.rabbitmq.broker import RabbitMQBroker
from tests.broker.conftest import PATIENCE_S, Ports, RabbitMQHarness
from tests.proxy import Proxy


def messages(*numbers: int) -> list[Envelope]:
    return [Envelope(str(n).encode(), "entry", f"m{n}", {"number": n}) for n in numbers]


def read(log: Log, count: int) -> list[tuple[int, int]]:
    """Places and numbers of the next ones."""
    found = []
    while len(found) < count:
        one = log.read(PATIENCE_S)
        assert one is not None
        found.append((one[0], int(one[1].headers["number"])))
    return found


def leader(rabbit: RabbitMQHarness, ports: Ports) -> RabbitMQAggregatorPort:
    port = ports.leader(rabbit.broker)
    assert isinstance(port, RabbitMQAggregatorPort)
    return port


def test_all_read_the_same_from_any_place_on(rabbit: RabbitMQHarness, ports: Ports) -> None:
    # Given a log with more messages than are on their way at once, and who does not lead
    log = leader(rabbit, ports).log(after=-1)
    log.append(messages(*range(100)))
    other = ports.aggregator(rabbit.broker)
    assert isinstance(other, RabbitMQAggregatorPort)
    # Then both read all, and who comes later what it has not
    everything = read(log, 100)
    assert everything == [(n, n) for n in range(100)]
    assert read(other.log(after=-1), 100) == everything
    assert read(other.log(after=89), 10) == everything[90:]


def test_a_lost_connection_leaves_no_gap(
    rabbit: RabbitMQHarness, ports: Ports, proxy: Proxy
) -> None:
    # Given a reader behind a network that fails
    log = leader(rabbit, ports).log(after=-1)
    log.append(messages(1, 2, 3))
    port = ports.aggregator(RabbitMQBroker(proxy.url, rabbit.topology.federation))
    assert isinstance(port, RabbitMQAggregatorPort)
    behind = port.log(after=-1)
    assert read(behind, 1) == [(0, 1)]
    # When it does, and more is appended
    proxy.reset()
    log.append(messages(4))
    # Then the next one is the next one
    assert read(behind, 3) == [(1, 2), (2, 3), (3, 4)]


@pytest.mark.slow
def test_a_log_that_was_deleted_begins_anew(rabbit: RabbitMQHarness, ports: Ports) -> None:
    log = leader(rabbit, ports).log(after=-1)
    log.append(messages(1, 2, 3))
    assert len(read(log, 3)) == 3
    with rabbit.connect() as connection:
        connection.channel().queue_delete(rabbit.topology.ledger.name)
    log.append(messages(4))
    assert read(log, 1) == [(0, 4)]
