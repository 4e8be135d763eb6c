"""A reader of step 4 and of centre_study.md, for tests and for scripts/tutorial_pictures.py."""

import base64
import json
import re
import secrets
import shutil
import subprocess
import time
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.compose.stack import PATIENCE_S, free_port
from tests.docs import ROOT, example
from tests.integration.processes import version
from tests.site.policies import turn_off_sandbox
from tests.tutorial import Reader

CENTRE = "tests/compose/centre_study.md"
SITES = ("north", "south")
_BUILT_FROM = "aggregator broker deploy experiments requirements schemas src worker"


class ReaderWithDocker(Reader):
    """In a copy of the repository, with a project of compose and ports that nobody else has."""

    def __init__(self, folder: Path) -> None:
        _copy_repository(folder)
        super().__init__(folder)
        self.project = f"fluffle-test-{secrets.token_hex(3)}"
        ui_port, page_port = free_port(), free_port()
        self.ui = f"http://127.0.0.1:{ui_port}"
        self.live_page = f"http://127.0.0.1:{page_port}"
        self.password = ""
        self.sites: list[subprocess.Popen[bytes]] = []
        self.environment |= {
            "COMPOSE_PROJECT_NAME": self.project,
            "UI_PORT": str(ui_port),
            "DASHBOARD_PORT": str(page_port),
        }

    def kills_a_worker_and_the_aggregator(self) -> None:
        """Step 4, until all turns have become updates that wait in their queue."""
        self.saves(4)
        self.password = self.types(4, "docker compose up").split()[-1]
        self.waits_for_versions(3)
        self.types(4, "docker kill", fluffle=self.project)
        self.waits_for_versions(8)
        self.types(4, "kill aggregator")
        _wait_until(self._only_updates_wait)

    def waits_for_versions(self, count: int) -> None:
        run = self.folder / "runs/live"
        goal = version(run) + count
        _wait_until(lambda: version(run) >= goal)

    def messages_in(self, queue: str) -> int:
        """As RabbitMQ's UI shows them."""
        login = base64.b64encode(f"admin:{self.password}".encode()).decode()
        url = f"{self.ui}/api/queues/%2F/{queue}"
        request = urllib.request.Request(url, headers={"Authorization": f"Basic {login}"})
        with urllib.request.urlopen(request, timeout=60) as answer:
            return int(json.load(answer).get("messages", -1))

    def _only_updates_wait(self) -> bool:
        return self.messages_in("fluffle.assignments") == 0 < self.messages_in("fluffle.updates")

    def proposes_to_two_sites(self) -> str:
        """Start a centre, and wait until both sites have the proposal. Returns its hash."""
        self.saves(CENTRE)
        settings = self.folder / ".env"
        settings.write_text(settings.read_text().replace("5671", str(free_port())))
        self.shell("docker compose build aggregator")  # an older image may have its name
        self.types(CENTRE, "openssl")
        for site in SITES:
            self.types(CENTRE, "site init", north=site)
            turn_off_sandbox(self.folder / "sites" / site)
            join = example(CENTRE, "site join").replace("north", site).split()
            self.sites.append(subprocess.Popen(join, cwd=self.folder, env=self.environment))
        (study,) = {self._waits_for_proposal(site) for site in SITES}
        return study

    def _waits_for_proposal(self, site: str) -> str:
        def waiting() -> list[str]:
            listed = self.types(CENTRE, "studies sites/north\n", north=site)
            return re.findall(r"([0-9a-f]{12}) +waiting", listed)

        _wait_until(waiting)
        return waiting()[0]

    def approves(self, study: str) -> str:
        """At both sites, until they have the last model. Returns what they have read."""
        read = [self.types(CENTRE, "site approve", north=site, HASH=study) for site in SITES]
        _wait_until(lambda: len(self.reports()) == 2)
        return "".join(read)

    def reports(self) -> list[Path]:
        return sorted(self.folder.glob("sites/*/models/*/report.txt"))

    def stops_sites(self) -> None:
        for site in self.sites:
            site.kill()
            site.wait()


@contextmanager
def reader_with_docker(folder: Path) -> Iterator[ReaderWithDocker]:
    """No site or container is left at the end."""
    reader = ReaderWithDocker(folder)
    try:
        yield reader
    finally:
        reader.stops_sites()
        reader.shell("docker compose down --volumes --timeout 1 --rmi local")


def _wait_until(true: Callable[[], object]) -> None:
    deadline = time.monotonic() + PATIENCE_S
    while not true():
        assert time.monotonic() < deadline, "it never happened"
        time.sleep(0.5)


def _copy_repository(folder: Path) -> None:
    """What compose needs of a clone, without what a person has made in it."""
    for name in _BUILT_FROM.split():
        leave_out = shutil.ignore_patterns("__pycache__")
        shutil.copytree(ROOT / name, folder / name, symlinks=True, ignore=leave_out)
    for file in ROOT.iterdir():
        if file.is_file() and file.name != ".env":
            shutil.copy(file, folder)
    (folder / "runs").mkdir()
