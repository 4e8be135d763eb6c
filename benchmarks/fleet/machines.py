"""A federation whose machines can vanish, and whose centre can be killed."""

import os
import subprocess
from contextlib import ExitStack
from pathlib import Path

from federation import Federation, repeated
from network import Site
from scenarios import FLEET, PLACES

HERE = Path(__file__).resolve().parent


class Fleet(Federation):
    """``sites`` has all machines that have ever been started, in this order."""

    def __init__(
        self, scenario: str, folder: Path, python: Path, imports: Path, cleanup: ExitStack
    ) -> None:
        """imports: a further folder from which the processes import."""
        super().__init__(folder, python, [place.link for place in PLACES], cleanup)
        self._environment["PYTHONPATH"] += f"{os.pathsep}{HERE}{os.pathsep}{imports}"
        self._environment["FLEET"] = FLEET
        self.scenario = scenario
        self._cleanup = cleanup
        #: The place of each machine.
        self._places = [*range(len(PLACES))]
        self._services: list[str] = []
        self._sites_command = ""

    def start_centre(self, command: str) -> subprocess.Popen:
        self._services.append(command)
        return super().start_centre(repeated(command))

    def start_site(self, number: int, command: str) -> None:
        self._sites_command = command
        super().start_site(number, f"export SITE PLACE={self._places[number]}; {command}")

    def vanish(self, place: int) -> None:
        """Cut the link first, so that the centre does not learn of the processes' end."""
        site = self.sites[max(one for one, its in enumerate(self._places) if its == place)]
        site.interrupt()
        site.kill()

    def replace(self, place: int) -> None:
        """Start a new machine, with a new name and a new address."""
        number = len(self.sites)
        self._places.append(place)
        self.sites.append(Site(self.centre, number, PLACES[place].link, self._cleanup))
        self.start_site(number, self._sites_command)

    def restart_centre(self) -> None:
        for command in self._services:
            super().start_centre(repeated(command))
