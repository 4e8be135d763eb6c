"""Runs the job with each program. A function returns when the files ``times``, ``server-PID`` and
``error`` are complete (see workload.py). All programs listen only on 127.0.0.1.
"""

import os
import shutil
import socket
import subprocess
import sys
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import workload
from processes import Processes

import fluffle as fl
from fluffle.aggregator.ledger.view import open_ledger

HERE = Path(__file__).parent
CACHE = HERE.parents[1] / ".venv-peers"
CLIENTS = range(workload.CLIENTS)


class Program(NamedTuple):
    """A row of the table."""

    title: str
    #: A function (processes, the program's Python) that runs the job.
    run: Callable[[Processes, Path], None]
    #: The package that needs an environment of its own.
    package: str = ""
    #: The most rounds, for a program that needs long for each.
    most_rounds: int = 1000
    #: The largest model in MB, for a program that needs much memory.
    largest: float = 1000
    #: How many further rounds are run, but not measured.
    unmeasured: int = 1

    def python(self) -> Path:
        """Returns the program's Python. Installs the package if it is missing."""
        if not self.package:
            return Path(sys.executable)
        folder = CACHE / self.package.replace("==", "-")
        python, stamp = folder / "bin/python", folder / "installed"
        if not stamp.exists():
            subprocess.run([sys.executable, "-m", "venv", "--clear", folder], check=True)
            subprocess.run([python, "-m", "pip", "install", "-q", self.package], check=True)
            stamp.touch()
        return python


def fluffle(processes: Processes, python: Path) -> None:
    """Run an aggregator, a private RabbitMQ node and four workers."""
    out = processes.folder / "run"
    options = ["--broker", "local", "--workers", workload.CLIENTS, "--slots", 1, "--out", out]
    versions = f"--set=experiment.versions={workload.rounds()}"
    run = processes.start(python, "-m", "fluffle", "run", HERE / "rounds.toml", *options, versions)
    (processes.folder / f"server-{run.pid}").touch()
    processes.wait(lambda: run.poll() == 0)
    with open_ledger(out) as ledger:
        times = ledger.query("SELECT made_at FROM versions WHERE version > 0 ORDER BY version")
    # Workers download a version while it is stored. The last round lacks this, and is too short.
    (processes.folder / "times").write_text("".join(f"{at}\n" for (at,) in times[:-1]))
    tensors = fl.load(out).weights()
    workload.end_run({name.removeprefix("trainable/"): tensors[name] for name in tensors})


def scripted(script: str) -> Callable[[Processes, Path], None]:
    """Returns a function that runs this script as a server and as four clients."""

    def run(processes: Processes, python: Path) -> None:
        (port,) = _free_ports(1)
        processes.start(python, HERE / script, port)
        processes.wait(lambda: _listens(port))
        for client in CLIENTS:
            processes.start(python, HERE / script, port, client)
        processes.wait((processes.folder / "error").exists)

    return run


def superlink(processes: Processes, python: Path) -> None:
    """Run Flower's SuperLink, with its state in memory, and four SuperNodes."""
    port, *node_ports = _free_ports(1 + workload.CLIENTS)
    link = f"127.0.0.1:{port}"
    app = shutil.copytree(HERE / "flower_app", processes.folder / "app")
    home = processes.folder / "home"
    home.mkdir()
    settings = f'[superlink]\ndefault = "own"\n[superlink.own]\naddress = "{link}"\ninsecure = true'
    (home / "config.toml").write_text(settings)

    def start(program: str, *words: object, folder: str = str(home)) -> None:
        processes.start(python.parent / program, *words, PATH=_path(python), FLWR_HOME=folder)

    listening = ("--insecure", "--host", "127.0.0.1", "--port")
    start("flower-superlink", *listening, port)
    processes.wait(lambda: _listens(port))
    for client, own_port in enumerate(node_ports):
        options = ("--superlink", link, "--node-config", f"partition-id={client}")
        start("flower-supernode", *listening, own_port, *options, folder=f"{home}-{client}")
    start("flwr", "run", app, "own")
    processes.wait((processes.folder / "error").exists)


def nvflare(processes: Processes, python: Path) -> None:
    """Run NVFlare's simulator."""
    processes.start(python, HERE / "nvflare_job/simulate.py", PATH=_path(python))
    processes.wait((processes.folder / "error").exists)


def _path(python: Path) -> str:
    return f"{python.parent}{os.pathsep}{os.environ['PATH']}"


def _free_ports(count: int) -> list[int]:
    with ExitStack() as stack:
        servers = [socket.create_server(("127.0.0.1", 0)) for _ in range(count)]
        return [stack.enter_context(server).getsockname()[1] for server in servers]


def _listens(port: int) -> bool:
    with socket.socket() as link:
        return link.connect_ex(("127.0.0.1", port)) == 0


FLOWER = "flwr==1.47.0"
PROGRAMS = {
    "limit": Program("the limit", scripted("sockets.py")),
    "fluffle": Program("Fluffle on RabbitMQ", fluffle, unmeasured=2),
    "nvflare": Program("NVFlare", nvflare, "nvflare==2.9.0", most_rounds=10),
    "flower-grpc": Program("Flower, gRPC server", scripted("flower_grpc.py"), FLOWER, largest=100),
    "flower": Program("Flower, SuperLink", superlink, FLOWER, most_rounds=2, largest=100),
}
