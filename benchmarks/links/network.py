"""Hosts and links on one Linux machine: centre ──veth── wire ──veth── site.

Each is a network namespace without a route to anything else. In the wire, tc's tbf limits the
rate, and relay.py delays the packets.
"""

import math
import os
import secrets
import signal
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, NamedTuple

CENTRE = "10.77.0.1"
#: A full packet, and its headers of Ethernet, IP and TCP.
PACKET_BYTES = 1514
HEADER_BYTES = 66
#: The kernel hands this many packets to the relay at once, which saves processor time.
BUNDLE = 8
PORTS = ("to-centre", "to-site")


class Link(NamedTuple):
    mbit: float
    round_trip_s: float

    @property
    def bytes_a_second(self) -> float:
        """What TCP can carry."""
        return self.mbit * 1e6 / 8 * (1 - HEADER_BYTES / PACKET_BYTES)


LINKS = (Link(100, 0.01), Link(30, 0.03), Link(10, 0.06), Link(4, 0.1))
#: As quick as the machine can pass the packets on.
UNLIMITED = Link(math.inf, 0)


class Host:
    """A network namespace. When ``cleanup`` closes, its processes end, and it is removed."""

    def __init__(self, cleanup: ExitStack) -> None:
        self._name = f"links-{secrets.token_hex(4)}"
        self._children: list[subprocess.Popen] = []
        _ip(f"netns add {self._name}")
        cleanup.callback(self._remove)
        self.run("ip link set lo up")

    def start(self, *command: object, **options: Any) -> subprocess.Popen:
        words = ["ip", "netns", "exec", self._name, *map(str, command)]
        # Linux shares the processors among sessions, so a busy host does not hold up the others.
        child = subprocess.Popen(words, stdin=subprocess.DEVNULL, start_new_session=True, **options)
        self._children.append(child)
        return child

    def run(self, command: str) -> str:
        return _ip(f"netns exec {self._name} {command}")

    def plug(self, device: str, address: str, peer: str, wire: Host, port: str) -> None:
        self.run(f"ip link add {device} type veth peer name {port} netns {wire._name}")
        for host, end in ((self, device), (wire, port)):
            host.run(f"ip link set {end} addrgenmode none gso_max_segs {BUNDLE} up")
        self.run(f"ip address add {address} dev {device}")
        self.run(f"ip route add {peer} dev {device} src {address} congctl cubic")

    def kill(self) -> None:
        """Send SIGKILL to all processes of this host."""
        for child in self._children:
            child.kill()
            child.wait()
        while descendants := _ip(f"netns pids {self._name}").split():
            for pid in descendants:
                with suppress(ProcessLookupError):
                    os.kill(int(pid), signal.SIGKILL)

    def _remove(self) -> None:
        self.kill()
        _ip(f"netns delete {self._name}")


class Site(Host):
    """A host that reaches the centre through a link."""

    def __init__(self, centre: Host, number: int, link: Link, cleanup: ExitStack) -> None:
        super().__init__(cleanup)
        self._link = link
        self._wire = Host(cleanup)
        address = f"10.77.1.{number + 1}"
        centre.plug(f"wan{number}", CENTRE, address, self._wire, PORTS[0])
        self.plug("wan", address, CENTRE, self._wire, PORTS[1])
        self.restore()
        relay = Path(__file__).with_name("relay.py")
        self._relay = self._wire.start(sys.executable, relay, self._link.round_trip_s / 2, *PORTS)

    def traffic(self) -> int:
        """Returns the bytes that the link has delivered in both directions, without headers."""
        rows = map(str.split, Path(f"/proc/{self._relay.pid}/net/dev").read_text().splitlines()[2:])
        return sum(int(row[9]) - HEADER_BYTES * int(row[10]) for row in rows)

    def reset(self) -> None:
        """Reset the site's connections, as a firewall does."""
        self.run(f"ss --kill --tcp --numeric dst {CENTRE}")

    def interrupt(self) -> None:
        """Lose all packets until ``restore``."""
        self._queue("pfifo limit 0")

    def restore(self) -> None:
        if self._link == UNLIMITED:
            self._queue("pfifo limit 10000")
            return
        burst = max((BUNDLE + 1) * PACKET_BYTES, int(self._link.bytes_a_second / 100))
        self._queue(f"tbf rate {self._link.mbit}mbit burst {burst} latency 200ms")

    def _queue(self, discipline: str) -> None:
        for port in PORTS:
            self._wire.run(f"tc qdisc replace dev {port} root {discipline}")


def _ip(words: str) -> str:
    return subprocess.check_output(["ip", *words.split()], text=True, process_group=0)
