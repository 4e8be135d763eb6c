"""Starts the processes of one run, and measures their memory and CPU time."""

import os
import subprocess
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path

import numpy as np
import psutil

#: The time between two measurements, and between two searches for new processes, in seconds.
SAMPLE_S = 0.05
SEARCH_S = 0.5
LONGEST_S = 900.0
#: Words in the command lines of Fluffle's processes.
ROLES = {
    "fluffle worker": "worker",
    "fluffle run": "aggregator",
    "fluffle aggregator": "aggregator",
    "beam.smp": "broker",
}


class Failed(Exception):
    """A run has not come to its end."""


class Processes:
    """The processes that this object has started, with their descendants."""

    def __init__(self, folder: Path, environment: Mapping[str, str]) -> None:
        self.folder = folder
        #: The most resident bytes of "all" processes together, and of one process of each role.
        self.peaks: Counter[str] = Counter()
        self._environment = {**os.environ, **environment}
        self._started: list[psutil.Popen] = []
        self._roles: dict[psutil.Process, str] = {}
        #: For each pid, pairs of a Unix time and the CPU seconds until then.
        self._cpu: defaultdict[int, list[tuple[float, float]]] = defaultdict(list)
        self._searched_at = 0.0
        self._until = time.monotonic() + LONGEST_S

    def start(self, *command: object, **variables: str) -> psutil.Popen:
        """Start a process. Its output goes to the file ``log``."""
        with (self.folder / "log").open("ab") as log:
            process = psutil.Popen(
                [str(word) for word in command],
                cwd=self.folder,
                env=self._environment | variables,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        self._started.append(process)
        self._search()
        return process

    def wait(self, is_done: Callable[[], bool]) -> None:
        """Measure until the function returns True. Raises: Failed."""
        while not is_done():
            if any(process.poll() for process in self._started):
                raise Failed("a process has failed")
            if time.monotonic() > self._until:
                raise Failed(f"it takes more than {LONGEST_S:.0f} s")
            if time.monotonic() > self._searched_at + SEARCH_S:
                self._search()
            self._sample()
            time.sleep(SAMPLE_S)

    def cpu_seconds(self, pid: int, since: float, until: float) -> float:
        """Returns the CPU time of a process's threads between two Unix times."""
        times, used = zip(*self._cpu[pid], strict=True)
        before, after = np.interp([since, until], times, used)
        return float(after - before)

    def close(self) -> None:
        """End all processes."""
        self._search()
        for process in self._roles:
            with suppress(psutil.Error):
                process.kill()
        for process in self._started:
            process.wait()

    def _search(self) -> None:
        self._searched_at = time.monotonic()
        for started in self._started:
            with suppress(psutil.Error):
                for process in (started, *started.children(recursive=True)):
                    command = " ".join(process.cmdline())
                    found = (role for words, role in ROLES.items() if words in command)
                    self._roles[process] = next(found, "other")

    def _sample(self) -> None:
        total = 0
        for process, role in [*self._roles.items()]:
            try:
                resident = process.memory_info().rss
                cpu = process.cpu_times()
            except psutil.Error:
                del self._roles[process]
                continue
            self._cpu[process.pid].append((time.time(), cpu.user + cpu.system))
            total += resident
            self.peaks[role] = max(self.peaks[role], resident)
        self.peaks["all"] = max(self.peaks["all"], total)
