"""Where the tunnel of a host leads, and what a worker at its other end needs to log in."""

from collections.abc import Collection
from pathlib import Path
from typing import Protocol
from urllib.parse import parse_qsl, quote, urlencode, urlsplit

from fluffle.base.errors import UserError
from fluffle.broker.rabbitmq.amqp.broker_url import (
    authority_of,
    parameters_of,
    secrets_of,
    split_cluster_url,
)

#: Parameters of a URL that name files of the centre.
_FILES = ("cacertfile", "password_file")


class Service(Protocol):
    """What gives work to the hosts' workers: a broker, or a sweep."""

    @property
    def address(self) -> tuple[str, int]:
        """The host and port at which this machine reaches it."""

    @property
    def authority(self) -> Path | None:
        """The certificate with which workers check it."""

    @property
    def secrets(self) -> Collection[Path]:
        """Files that must stay on this machine."""

    def variables_at(self, port: int) -> dict[str, str]:
        """Returns the variables of a worker whose tunnel has this port. They have the password."""


class Tunnel:
    """Leads from a port on a host's loopback interface to the broker."""

    def __init__(self, url: str) -> None:
        """url: that of a worker on this machine. Raises: UserError."""
        if len(split_cluster_url(url)) > 1:
            raise UserError("--hosts makes a tunnel to one server. Name only one in --broker.")
        parameters = parameters_of(url)
        self._parts = urlsplit(url)
        query = dict(parse_qsl(self._parts.query))
        if "proxy" in query or "certfile" in query:
            raise UserError(
                "--hosts works without a proxy or a client certificate. Run the command on a "
                "machine that reaches the broker directly, with a worker's password."
            )
        self.address: tuple[str, int] = (parameters.host, parameters.port)
        self.authority = authority_of(url)
        self.secrets = secrets_of(url)
        login = (parameters.credentials.username, parameters.credentials.password)
        self._login = ":".join(quote(part, safe="") for part in login)
        self._query = {name: value for name, value in query.items() if name not in _FILES}
        if self._parts.scheme == "amqps":  # the certificate does not name the tunnel's address
            self._query.setdefault("server_name_indication", parameters.host)

    def variables_at(self, port: int) -> dict[str, str]:
        """As ``Service.variables_at``."""
        return {"FLUFFLE_BROKER": self.url_at(port)}

    def url_at(self, port: int) -> str:
        """Returns the URL for a host on which the tunnel has this port. It has the password."""
        place = f"{self._login}@127.0.0.1:{port}"
        return self._parts._replace(netloc=place, query=urlencode(self._query)).geturl()
