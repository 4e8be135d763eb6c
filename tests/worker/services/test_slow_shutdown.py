"""A site that stops during an upload on a slow link."""

import sys
from collections.abc import Iterator
from contextlib import closing

import pytest

from fluffle.broker import Closed, Envelope
from fluffle.broker.admin.private_server import Node
from fluffle.broker.rabbitmq.broker import RabbitMQBroker
from fluffle.broker.rabbitmq.worker_port import RabbitMQWorkerPort
from fluffle.broker.topology import Topology
from fluffle.worker.services import shutdown
from fluffle.worker.services.shutdown import Shutdown
from tests.integration.processes import wait_until

pytestmark = [
    pytest.mark.rabbitmq,
    pytest.mark.skipif(sys.platform != "linux", reason="Linux paces, others do not"),
    pytest.mark.slow,
]


@pytest.fixture
def port(
    rabbitmq: Node, federation: str, monkeypatch: pytest.MonkeyPatch
) -> Iterator[RabbitMQWorkerPort]:
    monkeypatch.setattr(shutdown, "LEAVE_S", 0.1)
    broker = RabbitMQBroker(rabbitmq.url, federation)
    with closing(broker.aggregator()) as leader, closing(broker.worker("lab", 0)) as port:
        leader.lead(60)
        leader.consume(100)
        wait_until(lambda: port._publisher.takes_parts(Topology(federation).parts.route))
        port.pace(1_000_000)
        yield port


def stop_and_send(leaving: Shutdown, size: int) -> None:
    leaving.stop()
    leaving.submit(Envelope(bytes(size), "client-update", "run:1:1"))


@pytest.mark.nightly
@pytest.mark.parametrize("size", [1_000_000, 9_000_000], ids=["whole", "in parts"])
def test_an_upload_that_progresses_is_finished(
    port: RabbitMQWorkerPort, size: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Enough for each part, but not for all of them
    monkeypatch.setattr(shutdown, "_SLOWEST_BYTES_A_SECOND", 150_000)
    stop_and_send(Shutdown(port), size)


@pytest.mark.nightly
@pytest.mark.parametrize(("limit", "value"), [("_SLOWEST_BYTES_A_SECOND", 1e9), ("_LONGEST_S", 1)])
def test_the_wait_for_an_upload_ends(
    port: RabbitMQWorkerPort, limit: str, value: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shutdown, limit, value)
    with pytest.raises(Closed):
        stop_and_send(Shutdown(port), 9_000_000)


@pytest.mark.nightly
def test_a_worker_gives_its_turn_back_instead(port: RabbitMQWorkerPort) -> None:
    with pytest.raises(Closed):
        stop_and_send(Shutdown(port, has_turns=True), 9_000_000)
