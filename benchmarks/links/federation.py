"""The hosts, the folder and the processes of one run."""

import os
import subprocess
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path
from threading import Event

from network import CENTRE, Host, Link, Site

HERE = Path(__file__).resolve().parent
#: One thread for each process, no usage statistics, and no downloads.
ENVIRONMENT = {
    "PYTHONPATH": str(HERE),
    "OMP_NUM_THREADS": "1",
    "OPENBLAS_NUM_THREADS": "1",
    "FLWR_TELEMETRY_ENABLED": "0",
    "FLWR_DISABLE_UPDATE_CHECK": "1",
    "FLWR_DISABLE_RUNTIME_DEPENDENCY_INSTALLATION": "1",
}
START_S = 600


def repeated(command: str) -> str:
    """Returns a shell command that starts this one again whenever it ends."""
    return f"while :; do {command}; sleep 1; done"


class Federation:
    """A centre with a certificate, and four sites. All ends when ``cleanup`` closes."""

    def __init__(
        self, folder: Path, python: Path, links: Sequence[Link], cleanup: ExitStack
    ) -> None:
        """python: commands are looked for beside this Python."""
        folder.mkdir()
        self.folder = folder
        #: Ends all waiting, for example after Ctrl-C.
        self.stopped = Event()
        self.centre = Host(cleanup)
        self.sites = [Site(self.centre, number, link, cleanup) for number, link in enumerate(links)]
        places = dict.fromkeys(["LINKS_FOLDER", "HOME", "TMPDIR"], str(folder))
        path = f"{python.parent}:{os.environ['PATH']}"
        self._environment = ENVIRONMENT | places | {"PATH": path}
        self.call(
            "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=centre -keyout centre.key "
            f"-out centre.pem -addext subjectAltName=IP:{CENTRE},IP:127.0.0.1"
        )

    def call(self, command: str) -> None:
        """Run a shell command at the centre, and wait for its end."""
        if self._start(self.centre, "centre", command).wait():
            raise RuntimeError(f"{command} has failed: see {self.folder}/centre.log")

    def start_centre(self, command: str) -> subprocess.Popen:
        return self._start(self.centre, "centre", command)

    def start_sites(self, port: int, command: str) -> None:
        """When the centre listens at the port, start a shell command at each site, with its number
        in ``$SITE``. As a service would, the command starts again whenever it ends.
        """
        self.wait(lambda: self.centre.run(f"ss -Htln sport {port}"))
        for number in range(len(self.sites)):
            self.start_site(number, command)
        self.wait(lambda: all(site.run(f"ss -Htn dst {CENTRE}") for site in self.sites))

    def start_site(self, number: int, command: str) -> None:
        self._start(self.sites[number], f"site{number}", f"SITE={number}; {repeated(command)}")

    def wait(self, is_done: Callable[[], object]) -> None:
        end = time.monotonic() + START_S
        while not is_done():
            if self.stopped.wait(1) or time.monotonic() > end:
                raise RuntimeError(f"the run does not start: see the logs in {self.folder}")

    def _start(self, host: Host, name: str, command: str) -> subprocess.Popen:
        with (self.folder / f"{name}.log").open("a") as log:
            options = {"cwd": self.folder, "env": self._environment, "stdout": log, "stderr": log}
            return host.start("sh", "-c", command, **options)
