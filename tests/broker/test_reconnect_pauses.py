"""A link tries often while its broker is absent, and spares a broker that is there."""

import contextlib
import logging
import socket
import struct
import threading
from collections.abc import Callable, Iterator

import pytest
from pika import frame, spec

from fluffle.broker import BrokerUnreachable
from fluffle.broker.admin.private_server import free_tcp_ports
from fluffle.broker.rabbitmq.amqp.base_port import ConnectionSettings
from fluffle.broker.rabbitmq.amqp.connection import Link
from fluffle.broker.rabbitmq.amqp.credentials import Refusals
from fluffle.broker.topology import Topology


class HurriedLink(Link):
    """A real link that notes its pauses instead of waiting for them."""

    def __init__(self, url: str) -> None:
        hosts = ConnectionSettings(url, Topology(), None, 1.0, 20).credentials("link")
        super().__init__(hosts, "link", lambda error: None, threading.Condition(), Refusals())
        self.pauses: list[float] = []
        self.attempts_left = 0

    def later(self, delay_s: float, callback: Callable[[], None]) -> None:
        self.pauses.append(delay_s)
        self.attempts_left -= 1
        if self.attempts_left:
            super().later(0, callback)
        else:
            self._refuse(BrokerUnreachable("enough attempts"))


def pauses_at(url: str, attempts: int = 20) -> list[float]:
    link = HurriedLink(url)
    link.attempts_left = attempts
    with pytest.raises(BrokerUnreachable, match="enough attempts"):
        link.open(20)
    return link.pauses


@contextlib.contextmanager
def server(answer: Callable[[socket.socket], object]) -> Iterator[str]:
    """Yields the address of a server that ends each connection after this answer."""
    over = threading.Event()

    def serve() -> None:
        while not over.is_set():
            with contextlib.suppress(OSError), listener.accept()[0] as connection:
                answer(connection)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(0.1)
        thread = threading.Thread(target=serve)
        thread.start()
        try:
            yield f"127.0.0.1:{listener.getsockname()[1]}"
        finally:
            over.set()
            thread.join()


def hang_up(connection: socket.socket) -> None:
    connection.recv(65536)


def reset(connection: socket.socket) -> None:
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))


def drop_login(connection: socket.socket) -> None:
    connection.recv(65536)
    connection.sendall(frame.Method(0, spec.Connection.Start(server_properties={})).marshal())
    connection.recv(65536)


def stay_silent(connection: socket.socket) -> None:
    while connection.recv(65536):
        pass


def test_a_closed_port_is_tried_every_second_and_rarely_logged(said, caplog) -> None:
    caplog.set_level(logging.NOTSET, "pika")
    pauses = pauses_at(f"amqp://127.0.0.1:{free_tcp_ports(1)[0]}", 50)
    assert all(0.5 <= pause <= 1 for pause in pauses[3:])
    assert 1 <= len(said) <= 3
    assert not [record for record in caplog.records if record.name.startswith("pika")]


@pytest.mark.parametrize("scheme", ["amqp", "amqps"])
@pytest.mark.parametrize("answer", [hang_up, reset])
def test_a_tunnel_without_a_broker_is_tried_every_second(scheme, answer) -> None:
    with server(answer) as address:
        assert max(pauses_at(f"{scheme}://{address}?stack_timeout=60", 50)) <= 1


@pytest.mark.parametrize("answer", [drop_login, stay_silent])
def test_an_overloaded_broker_is_tried_ever_more_rarely(answer) -> None:
    with server(answer) as address:
        assert pauses_at(f"amqp://{address}?stack_timeout=0.1", 8)[-1] >= 5


def test_a_dead_node_does_not_hurry_the_attempts_at_an_overloaded_one() -> None:
    with server(drop_login) as address:
        assert pauses_at(f"amqp://{address},127.0.0.1:{free_tcp_ports(1)[0]}")[-1] >= 5
