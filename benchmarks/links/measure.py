"""Compares programs on slow and breaking links; prints the tables of README.md. Needs root.

python benchmarks/links/measure.py [--only default nvflare …] [--scenarios steady …]
"""

from __future__ import annotations

import argparse
import os
import signal
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import numpy as np
import psutil
import workload
from federation import Federation
from prediction import predict
from programs import PROGRAMS, Fluffle, Program
from workload import TARGETS, Reached

from fluffle.worker.datasets import fetch

SCENARIOS = ("steady", "resets", "outage")
#: Programs that run at the same time. More would be too much for two processors.
SIDE_BY_SIDE = (
    ("default", "default-8", "nvflare-ada"),
    ("tcp", "rounds", "nvflare", "flower", "flower-grpc"),
    ("rounds-8", "nvflare-16"),
)
#: The plain sockets do not connect again. The others are left out to save time.
ONLY_STEADY = ("tcp", "rounds-8", "nvflare-16")
LIMIT_S = 400
RESET_EVERY_S = 60
#: The site with 10 Mbit/s loses its link from the first of these seconds to the second.
OUTAGE_SITE = 2
OUTAGE_S = (30, 120)


class Run:
    """One program in one scenario."""

    def __init__(self, program: Program, scenario: str, folder: Path, cleanup: ExitStack) -> None:
        self.program = program
        #: The first version with each of the targets.
        self.reached: list[Reached | None] = [None] * len(TARGETS)
        self.versions = 0
        self._hosts = cleanup.enter_context(ExitStack())
        self.federation = Federation(folder, program.python(), self._hosts)
        sites = self.federation.sites
        resets = range(RESET_EVERY_S, LIMIT_S, RESET_EVERY_S)
        away = sites[OUTAGE_SITE]
        self._faults = {
            "steady": [],
            "resets": [(second, site.reset) for second in resets for site in sites],
            "outage": [(OUTAGE_S[0], away.interrupt), (OUTAGE_S[1], away.restore)],
        }[scenario]
        self._began = 0.0
        self._times: list[float] = []
        self._bytes: list[int] = []

    def start(self) -> None:
        self.program.start(self.federation)
        self.federation.wait((self.federation.folder / "ready").exists)

    def watch(self) -> None:
        """Cause the faults and measure each version, until the targets or the time limit."""
        self._began = time.time()
        with self._hosts:
            while not all(self.reached) and not self.federation.stopped.wait(0.5):
                seconds = time.time() - self._began
                if seconds > LIMIT_S:
                    break
                while self._faults and self._faults[0][0] <= seconds:
                    self._faults.pop(0)[1]()
                if found := self.program.version(self.federation.folder, self.versions):
                    self._measure(*found)
                self.count_bytes()

    def count_bytes(self) -> None:
        self._times.append(time.time())
        self._bytes.append(sum(site.traffic() for site in self.federation.sites))

    def _measure(self, made_at: float, weights: workload.Weights) -> None:
        self.count_bytes()
        if not self.versions:
            self._began = made_at
        size = float(np.interp(made_at, self._times, self._bytes)) - self._bytes[0]
        point = Reached(made_at - self._began, size, self.versions)
        accuracies = workload.accuracies(weights, self.federation.folder.parent)
        sys.stderr.write(f"{self.program.title}: {point} {np.round(accuracies, 3)}\n")
        for index, target in enumerate(TARGETS):
            if accuracies[index] >= target and not self.reached[index]:
                self.reached[index] = point
        self.versions += 1


def compare(names: list[str], scenario: str, folder: Path) -> None:
    """Run the programs side by side, each on links of its own, and print their rows."""
    with ExitStack() as cleanup, ThreadPoolExecutor(len(names)) as threads:
        runs = [Run(PROGRAMS[name], scenario, folder / name, cleanup) for name in names]
        try:
            list(threads.map(Run.start, runs))
            for run in runs:
                run.count_bytes()
            psutil.cpu_percent()
            (folder / "go").touch()
            list(threads.map(Run.watch, runs))
        finally:
            for run in runs:
                run.federation.stopped.set()
    load = f"{psutil.cpu_percent():.0f} %"
    for run in runs:
        missed = f"not in {LIMIT_S} s (version {run.versions - 1})"
        print_row(run.program.title, *(point or missed for point in run.reached), load)


def print_scenario(names: list[str], scenario: str, parent: Path) -> None:
    print_head(scenario, "to the accuracy", "at the worst site", "processors busy")
    if scenario != "steady":
        names = [name for name in names if name not in ONLY_STEADY]
    for number, group in enumerate(SIDE_BY_SIDE):
        if chosen := [name for name in group if name in names]:
            compare(chosen, scenario, folder_with_data(parent / f"{scenario}{number}"))


def print_predictions(names: list[str], parent: Path) -> None:
    print_head("virtual", "to the accuracy")
    folder = folder_with_data(parent / "virtual")
    for name in names:
        if isinstance(program := PROGRAMS[name], Fluffle):
            print_row(program.title, predict(program, folder / name) or "not reached")


def folder_with_data(folder: Path) -> Path:
    folder.mkdir(parents=True)
    workload.write_data(fetch("fashion-mnist"), folder)
    return folder


def print_head(*titles: str) -> None:
    print()
    print_row(*titles)
    print_row(*["---"] * len(titles))


def print_row(*cells: object) -> None:
    print(f"| {' | '.join(map(str, cells))} |", flush=True)


def main() -> None:
    scenarios = [*SCENARIOS, "virtual"]
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", nargs="+", choices=PROGRAMS, default=[*PROGRAMS])
    parser.add_argument("--scenarios", nargs="+", choices=scenarios, default=scenarios)
    parser.add_argument("--folder", type=Path, help="a new folder that keeps the runs and logs")
    options = parser.parse_args()
    if os.geteuid():
        sys.exit("network namespaces need root: use sudo")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(options.folder or temporary).resolve()
        for scenario in options.scenarios:
            if scenario == "virtual":
                print_predictions(options.only, folder)
            else:
                print_scenario(options.only, scenario, folder)


if __name__ == "__main__":
    main()
