"""Two switches with a cable between them, and hosts on them: network namespaces of Linux.

On the first one are nodes 1 and 2, and this process; on the second one node 3, and ``apart``, a
host for clients. A cable that is cut loses what is sent, as a broken one does: nobody is told.
"""

import os
import secrets
import subprocess
from collections.abc import Sequence

import pytest

from tests.left_out import Lack

_FIRST, _SECOND = "a", "b"
#: Host -> its switch, and the end of its address.
_HOSTS = {"1": (_FIRST, 1), "2": (_FIRST, 2), "3": (_SECOND, 3), "apart": (_SECOND, 4)}


class Switches:
    """Where nodes and clients are; ``close`` takes it all away."""

    def __init__(self) -> None:
        """Skips the test where this process may make no namespaces."""
        self._id = "f" + secrets.token_hex(3)
        # Of the addresses that are for tests of networks (RFC 2544), a part by chance.
        self._net = f"198.18.{secrets.randbelow(256)}"
        self._made: list[str] = []
        if os.geteuid() != 0:
            pytest.skip(Lack.ROOT)
        try:
            self._make()
        except (OSError, subprocess.CalledProcessError) as error:
            self.close()
            pytest.skip(f"no network namespaces here: {error}")

    def host(self, number: int) -> str:
        """A node's address."""
        return f"{self._net}.{number}"

    def name(self, number: int) -> str:
        """A node's name."""
        return f"fluffle{number}@{self.host(number)}"

    def program(self, host: int | str) -> Sequence[str]:
        """What runs a program on this host."""
        return "ip", "netns", "exec", f"{self._id}{host}"

    def cut(self) -> None:
        """Nothing passes between the switches."""
        _ip("-n", self._id + _FIRST, "link", "set", "cable", "down")

    def heal(self) -> None:
        """As before."""
        _ip("-n", self._id + _FIRST, "link", "set", "cable", "up")

    def close(self) -> None:
        """Interfaces go with their namespaces."""
        for namespace in self._made:
            _ip("netns", "delete", namespace)

    def _make(self) -> None:
        first, second = self._id + _FIRST, self._id + _SECOND
        for switch in (first, second):
            self._add_namespace(switch)
            _ip("-n", switch, "link", "add", "switch", "type", "bridge")
            _ip("-n", switch, "link", "set", "switch", "up")
        cable = ["cable", "netns", first, "type", "veth", "peer", "name", "cable", "netns", second]
        _ip("link", "add", *cable)
        for switch in (first, second):
            self._plug(switch, "cable")
        for host, (side, end) in _HOSTS.items():
            namespace = self._id + host
            self._add_namespace(namespace)
            self._connect(("-n", namespace), ("netns", namespace), "up0", side, host, end)
        self._connect((), (), self._id, _FIRST, "here", 254)

    def _add_namespace(self, name: str) -> None:
        _ip("netns", "add", name)
        self._made.append(name)
        _ip("-n", name, "link", "set", "lo", "up")

    def _connect(
        self, on: Sequence[str], place: Sequence[str], own: str, side: str, port: str, end: int
    ) -> None:
        """An interface, whose other end is a port of the switch."""
        switch, port = self._id + side, f"port-{port}"
        _ip("link", "add", own, *place, "type", "veth", "peer", "name", port, "netns", switch)
        self._plug(switch, port)
        _ip(*on, "address", "add", f"{self._net}.{end}/24", "dev", own)
        _ip(*on, "link", "set", own, "up")

    def _plug(self, switch: str, port: str) -> None:
        _ip("-n", switch, "link", "set", port, "master", "switch", "up")


def _ip(*arguments: str) -> None:
    subprocess.run(["ip", *arguments], check=True, capture_output=True, text=True)
