"""A connection that is held to so many bytes a second."""

import socket
import sys
from collections.abc import Callable
from contextlib import closing

import pytest

from fluffle.broker.admin.private_server import Node
from fluffle.broker.rabbitmq.broker import RabbitMQBroker
from fluffle.broker.rabbitmq.worker_port import SO_MAX_PACING_RATE, RabbitMQWorkerPort

pytestmark = [
    pytest.mark.rabbitmq,
    pytest.mark.skipif(sys.platform != "linux", reason="Linux paces, others do not"),
]


def pace_of(port: RabbitMQWorkerPort) -> int:
    connection = port._publishing.connection
    if connection is None or connection._transport is None:
        return 0
    return int(connection._transport._sock.getsockopt(socket.SOL_SOCKET, SO_MAX_PACING_RATE))


def test_the_system_paces_what_is_published_also_on_the_next_connection(
    rabbitmq: Node, federation: str, until: Callable[[Callable[[], bool]], None]
) -> None:
    with closing(RabbitMQBroker(rabbitmq.url, federation).worker("w", 0)) as port:
        # When a port is told how fast it may send
        port.pace(123_456)
        until(lambda: pace_of(port) == 123_456)
        # Then that holds when it has had to connect again
        first = port._publishing.connection
        rabbitmq.ctl("close_all_connections", "a test")
        until(lambda: port._publishing.connection is not first and pace_of(port) == 123_456)
