"""Three real RabbitMQ nodes that are one cluster."""

import contextlib
import json
import secrets
import shutil
import signal
import subprocess
import tempfile
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from fluffle.broker.admin.private_server import Node, find_server, free_tcp_ports
from tests.broker.cluster.releases import under
from tests.broker.cluster.switches import Switches
from tests.urls import together

SIZE = 3
_FORMED_S = 90.0


class Loopback:
    """Where nodes are: beside each other on this machine. As ``Switches``."""

    def host(self, number: int) -> str:
        return "127.0.0.1"

    def name(self, number: int) -> str:
        return f"fluffle{number}@localhost"

    def program(self, host: int | str) -> Sequence[str]:
        return ()


class Member(Node):
    """A node of a cluster: Erlang's name service and cookie are everybody's."""

    def __init__(
        self,
        folder: Path,
        number: int,
        epmd_port: int,
        places: Loopback | Switches,
        scripts: Path | None = None,
        settings: Mapping[str, str] | None = None,
    ) -> None:
        """scripts, settings: of RabbitMQ. Default: this machine's."""
        self.host, self.name = places.host(number), places.name(number)
        self._epmd = epmd_port
        peers = {
            f"cluster_formation.classic_config.nodes.{i}": places.name(i)
            for i in range(1, SIZE + 1)
        }
        discovery = {"cluster_formation.peer_discovery_backend": "classic_config"}
        settings = {**discovery, **peers, **(settings or {})}
        super().__init__(folder, settings=settings)
        self._scripts = scripts or self._scripts

    def start_again(self) -> None:
        """Up, if it is not."""
        if self._process is None:
            self.start()

    def start_as(self, scripts: Path) -> None:
        """Up again on the same data, as this release."""
        self._scripts = scripts
        self.start()

    def terminate(self) -> None:
        """Down in good order, as for an upgrade."""
        assert self._process is not None
        self._process.send_signal(signal.SIGTERM)
        self._process.wait(60)
        self.kill()

    def _environment(self) -> dict[str, str]:
        own = {"RABBITMQ_NODENAME": self.name, "ERL_EPMD_PORT": str(self._epmd)}
        own |= {"RABBITMQ_USE_LONGNAME": str("." in self.name).lower()}
        return {**super()._environment(), **own}


class Cluster:
    """Three nodes, which start and are killed one by one."""

    def __init__(
        self,
        folder: Path,
        scripts: Path | None = None,
        switches: Switches | None = None,
        settings: Mapping[str, str] | None = None,
    ) -> None:
        """
        scripts: of RabbitMQ. Default: this machine's.
        switches: where the nodes are. Default: on loopback.
        settings: of all nodes.
        """
        places = switches or Loopback()
        (self._epmd_port,) = free_tcp_ports(1)
        epmd = [shutil.which("epmd") or "epmd", "-port", str(self._epmd_port), "-address"]
        numbers = range(1, SIZE + 1) if switches else [1]
        self._epmds = [
            subprocess.Popen([*places.program(number), *epmd, places.host(number)])
            for number in numbers
        ]
        secret = secrets.token_hex(24)
        self.nodes: list[Member] = []
        for number in range(1, SIZE + 1):
            place = folder / f"node{number}"
            place.mkdir(mode=0o700)
            for name in (".erlang.cookie", "password"):
                (place / name).touch(mode=0o600)
                (place / name).write_text(secret)
            if switches is not None:
                scripts = under(place / "scripts", switches.program(number))
            node = Member(place, number, self._epmd_port, places, scripts, settings)
            self.nodes.append(node)

    @property
    def url(self) -> str:
        """All of them, in one URL."""
        return together([node.url for node in self.nodes])

    def start(self, scripts: Path | None = None) -> None:
        """All at once: they wait for each other. ``scripts``: as this release from now on."""
        failures: list[BaseException] = []

        def begin(node: Member) -> None:
            try:
                node.start_as(scripts) if scripts else node.start()
            except BaseException as error:
                # The folder is deleted before anybody can read the log there.
                error.add_note((node.folder / "log" / "console.log").read_text()[-3000:])
                failures.append(error)

        threads = [threading.Thread(target=begin, args=(node,)) for node in self.nodes]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        if failures:
            raise failures[0]
        deadline = time.monotonic() + _FORMED_S
        while self.running() < SIZE:
            assert time.monotonic() < deadline, "the three nodes did not become one cluster"
            time.sleep(0.5)

    def running(self) -> int:
        """How many nodes the first one sees; 0 while it is joining another and does not answer."""
        try:
            said = self.nodes[0].ctl("cluster_status", "--formatter", "json")
        except subprocess.CalledProcessError:
            return 0
        return len(json.loads(said)["running_nodes"])

    def told(self) -> str:
        """Queues and bindings as each node that runs knows them: what a worker may lack."""
        running = [node for node in self.nodes if node._process is not None]
        asked = (
            ("list_queues", "name", "pid", "consumers", "messages"),
            ("list_bindings", "source_name", "destination_name"),
            # Where a node routes by a copy of its own, which may differ
            ("eval", "[{K, ets:info(K, size)} || K <- [rabbit_route, rabbit_queue]]."),
        )
        return "\n".join(node.ctl(*question) for node in running for question in asked)

    def leader_of(self, queue: str) -> Member:
        """The node whose replica of a quorum queue leads."""
        for node in self.nodes:
            with contextlib.suppress(subprocess.CalledProcessError):
                lines = node.ctl("list_queues", "name", "leader", "--no-table-headers")
                told = dict(line.split("\t") for line in lines.splitlines())
                return next(one for one in self.nodes if one.name == told[queue])
        raise AssertionError("no node answers")

    def whole(self) -> bool:
        """Every queue has a working replica on every node: another one may die."""
        try:
            said = self.nodes[0].ctl("list_queues", "name", "online", "--no-table-headers")
        except subprocess.CalledProcessError:
            return False
        replicas = [line.partition("\t")[2] for line in said.splitlines() if ".worker." not in line]
        return all(all(node.name in online for node in self.nodes) for online in replicas)

    def stop(self) -> None:
        """Nothing is left."""
        for node in self.nodes:
            node.kill()
        for epmd in self._epmds:
            epmd.kill()
            epmd.wait()


@contextlib.contextmanager
def running_cluster(
    scripts: Path | None = None,
    switches: Switches | None = None,
    settings: Mapping[str, str] | None = None,
) -> Iterator[Cluster]:
    """Three nodes that are up, in a folder that goes; as ``Cluster``."""
    find_server()
    folder = Path(tempfile.mkdtemp(prefix="fluffle-cluster-"))
    cluster = Cluster(folder, scripts, switches, settings)
    try:
        cluster.start()
        yield cluster
    finally:
        cluster.stop()
        shutil.rmtree(folder, ignore_errors=True)
