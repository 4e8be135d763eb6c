"""The base class of the members' access to RabbitMQ (their *ports*). Each port has two connections.

One connection publishes, and the other one consumes. If a broker is short of memory or disk, it
stops reading from connections that publish, but acks must still arrive.
"""

import socket
import threading
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

import pika

from fluffle.broker.errors import Closed
from fluffle.broker.rabbitmq.amqp.broker_url import parameters_of, secrets_of, split_cluster_url
from fluffle.broker.rabbitmq.amqp.connection import BLOCKED, Link
from fluffle.broker.rabbitmq.amqp.credentials import Credentials, Refusals
from fluffle.broker.rabbitmq.amqp.token_renewal import TokenRenewal
from fluffle.broker.topology import Topology


@dataclass(frozen=True)
class ConnectionSettings:
    """The settings with which a process connects to the broker."""

    url: str
    topology: Topology
    role_name: str | None
    connect_timeout_s: float
    heartbeat_s: int

    def _to(self, url: str, connection_name: str) -> pika.URLParameters:
        parameters = parameters_of(url)
        if parameters.heartbeat is None:
            parameters.heartbeat = self.heartbeat_s
        if parameters.blocked_connection_timeout is None:
            parameters.blocked_connection_timeout = 300.0
        parameters.connection_attempts = 1  # the link tries again, and logs it
        parameters.client_properties = {"connection_name": connection_name}
        return parameters

    def credentials(self, connection_name: str) -> list[Credentials]:
        """Returns the credentials for each host, in the order of attempts. When the files with
        credentials change, they are read again.

        Raises: UserError for an invalid URL or certificate.
        """
        return [
            Credentials(partial(self._to, url, connection_name), secrets_of(url))
            for url in split_cluster_url(self.url)
        ]


def wait_for[T](
    changed: threading.Condition,
    check: Callable[[], None],
    find: Callable[[], T],
    timeout_s: float | None,
) -> T:
    """As ``changed.wait_for``, but ``check`` may end the wait with an error."""

    def found() -> T:
        check()
        return find()

    with changed:
        return changed.wait_for(found, timeout_s)


class Port:
    """The base class of the RabbitMQ ports. Each port has two connections."""

    def __init__(self, settings: ConnectionSettings, role: str) -> None:
        """Raises: BrokerUnreachable, AccessRefused, UserError."""
        self._changed = threading.Condition()
        self._topology = settings.topology
        self._closed = False
        self._failure: Exception | None = None
        name = f"{settings.role_name or role}@{socket.gethostname()}"
        refusals = Refusals()

        def link(title: str) -> Link:
            hosts = settings.credentials(title)
            new_link = Link(hosts, title, self._fail, self._changed, refusals)
            new_link.attach(TokenRenewal(new_link, refusals).link_up)
            return new_link

        self._consuming = link(f"{name} consuming")
        self._publishing = link(f"{name} publishing")
        # The verified user. With a certificate, only the broker may know the user's name.
        credentials = self._consuming.parameters.credentials
        self.user: str | None = getattr(credentials, "username", None)
        self._consuming.open(settings.connect_timeout_s)
        try:
            self._publishing.open(settings.connect_timeout_s)
        except Exception:
            self._consuming.close()
            raise

    @property
    def server_version(self) -> str:
        """The server's version, such as "4.3.6"."""
        return self._consuming.server_version

    def waits(self) -> str:
        """Why the broker cannot be used at the moment; empty if it can. For any thread."""
        links = self._consuming, self._publishing
        if away := next((link for link in links if not link.is_up), None):
            return f"there is no connection to the broker at {away.where}"
        return BLOCKED if any(link.is_blocked for link in links) else ""

    def close(self) -> None:
        """End the connections. The broker delivers unacked messages again. May be called twice."""
        with self._changed:
            self._closed = True
            self._changed.notify_all()
        self._publishing.close()
        self._consuming.close()

    def _check(self) -> None:
        """Raises: Closed, or the error that ended a connection for good. Hold ``changed``."""
        if self._closed:
            raise Closed
        if self._failure is not None:
            raise self._failure

    def _wait_for[T](self, find: Callable[[], T], timeout_s: float | None = None) -> T:
        return wait_for(self._changed, self._check, find, timeout_s)

    def _fail(self, error: Exception) -> None:
        with self._changed:
            self._failure = self._failure or error
            self._changed.notify_all()
