"""An SSH tunnel to a page, as a person opens it with ``ssh -N -L``: a real ssh and a real sshd."""

import socket
import subprocess
from collections.abc import Iterator
from contextlib import closing, contextmanager
from urllib.parse import urlsplit

import pytest

from fluffle.broker.admin.private_server import free_tcp_ports
from tests.hosts.machines import NSS_WRAPPER, SSHD, Rental
from tests.integration.processes import PATIENCE_S, wait_until
from tests.left_out import Lack


class Tunnel:
    """Leads from another port of this machine to a page's port."""

    def __init__(self, rental: Rental, page: str) -> None:
        far = urlsplit(page)
        (self._port,) = free_tcp_ports(1)
        #: The page's address at the near end, with its path and query.
        self.url = far._replace(netloc=f"localhost:{self._port}").geturl()
        forward = f"127.0.0.1:{self._port}:127.0.0.1:{far.port}"
        host = rental.started("far").name
        self._command = ["ssh", "-F", str(rental.config), "-N", "-L", forward, host]
        self._ssh: subprocess.Popen[bytes] | None = None

    def open(self) -> None:
        """Returns when ssh listens."""
        ssh = self._ssh = subprocess.Popen(self._command, stdin=subprocess.DEVNULL)
        wait_until(lambda: ssh.poll() is not None or self._listens())
        assert ssh.poll() is None

    def cut(self) -> None:
        """End ssh. ``open`` starts it again, on the same port."""
        if self._ssh is not None:
            self._ssh.kill()
            self._ssh.wait(PATIENCE_S)

    def _listens(self) -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self._port)) == 0


@contextmanager
def ssh_tunnel(page: str) -> Iterator[Tunnel]:
    """An open tunnel to the page at this URL; skips the test on a machine without sshd."""
    if not (SSHD and NSS_WRAPPER):
        pytest.skip(Lack.SSHD)
    with closing(Rental()) as rental:
        tunnel = Tunnel(rental, page)
        try:
            tunnel.open()
            yield tunnel
        finally:
            tunnel.cut()
