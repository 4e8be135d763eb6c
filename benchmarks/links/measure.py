"""Compares programs on slow and breaking links; prints the tables of README.md. Needs root.

python benchmarks/links/measure.py [--only default nvflare …] [--scenarios steady …] [--seeds 0 1 2]
"""

import argparse
import os
import signal
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import numpy as np
import psutil
import workload
from federation import Federation
from network import LINKS, UNLIMITED
from prediction import predict
from programs import PROGRAMS, Fluffle, Program
from tables import medians, print_head, print_row
from workload import Reached

from fluffle.worker.datasets import fetch

SCENARIOS = ("steady", "unlimited", "resets", "outage")
TARGETS = ("to the accuracy", "at the worst site", "to the far target")
#: Programs that run at the same time. More would be too much for two processors.
SIDE_BY_SIDE = (
    ("default", "default-8", "nvflare-ada"),
    ("tcp", "rounds", "nvflare", "flower", "flower-grpc"),
    ("rounds-8", "nvflare-16"),
    ("default-auto", "rounds-auto"),
)
#: The plain sockets do not connect again. The others are left out to save time.
WITHOUT_FAULTS = ("tcp", "rounds-8", "nvflare-16")
LIMIT_S = 400
FAR_LIMIT_S = 1800
RESET_EVERY_S = 60
#: The site with 10 Mbit/s loses its link from the first of these seconds to the second.
OUTAGE_SITE = 2
OUTAGE_S = (30, 120)
FIRST_FAULT_S = {"resets": RESET_EVERY_S, "outage": OUTAGE_S[0]}


class Options(NamedTuple):
    """The command line, whose help explains the fields."""

    only: list[str]
    scenarios: list[str]
    seeds: list[int]
    far: bool
    limit: int | None
    together: bool
    pretrained: Path | None
    folder: Path | None

    @property
    def targets(self) -> tuple[str, ...]:
        return TARGETS if self.far else TARGETS[:-1]

    @property
    def limit_s(self) -> int:
        return self.limit or (FAR_LIMIT_S if self.far else LIMIT_S)

    def groups(self, scenario: str) -> list[list[str]]:
        """Returns the programs of a scenario, in groups that run at the same time."""
        names = {*self.only} - {*WITHOUT_FAULTS} if scenario in FIRST_FAULT_S else {*self.only}
        groups = [PROGRAMS] if self.together else SIDE_BY_SIDE
        return [chosen for group in groups if (chosen := [one for one in group if one in names])]


class Run:
    """One program in one scenario."""

    def __init__(
        self, program: Program, scenario: str, options: Options, folder: Path, cleanup: ExitStack
    ) -> None:
        self.program = program
        #: The first version with each of the targets.
        self.reached: list[Reached | None] = [None] * len(options.targets)
        self.versions = 0
        self._limit_s = options.limit_s
        self._first_fault_s = FIRST_FAULT_S.get(scenario, 0)
        self._hosts = cleanup.enter_context(ExitStack())
        links = [UNLIMITED] * len(LINKS) if scenario == "unlimited" else LINKS
        self.federation = Federation(folder, program.python(), links, self._hosts)
        sites = self.federation.sites
        resets = range(RESET_EVERY_S, self._limit_s, RESET_EVERY_S)
        away = sites[OUTAGE_SITE]
        self._faults = {
            "steady": [],
            "unlimited": [],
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
                if seconds > self._limit_s:
                    break
                while self._faults and self._faults[0][0] <= seconds:
                    self._faults.pop(0)[1]()
                if found := self.program.version(self.federation.folder, self.versions):
                    self._measure(*found)
                self.count_bytes()

    def cell(self, point: Reached | None) -> str:
        if not point:
            return f"not in {self._limit_s} s (version {self.versions - 1})"
        is_early = point.seconds < self._first_fault_s
        return f"{point}, before the first fault" if is_early else str(point)

    def count_bytes(self) -> None:
        self._times.append(time.time())
        self._bytes.append(sum(site.traffic() for site in self.federation.sites))

    def _measure(self, made_at: float, weights: workload.Weights) -> None:
        self.count_bytes()
        if not self.versions:
            self._began = made_at
        size = float(np.interp(made_at, self._times, self._bytes)) - self._bytes[0]
        point = Reached(made_at - self._began, size, self.versions)
        data = self.federation.folder.parent
        accuracy, worst = workload.accuracies(weights, data)
        sys.stderr.write(f"{self.program.title}: {point} {accuracy:.4f} {worst:.4f}\n")
        recipe, _ = workload.settings(data)
        met = accuracy >= recipe.target, worst >= recipe.worst_target, accuracy >= recipe.far_target
        for index, earlier in enumerate(self.reached):
            if met[index] and not earlier:
                self.reached[index] = point
        self.versions += 1


def compare(
    names: list[str], scenario: str, seed: int, options: Options, folder: Path
) -> list[Run]:
    """Run the programs side by side, each on links of its own, and print their rows."""
    prepare(folder, seed, options)
    with ExitStack() as cleanup, ThreadPoolExecutor(len(names)) as threads:
        runs = [Run(PROGRAMS[name], scenario, options, folder / name, cleanup) for name in names]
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
        print_row(run.program.title, *map(run.cell, run.reached), seed, load)
    return runs


def print_scenario(scenario: str, options: Options, parent: Path) -> None:
    print_head(scenario, *options.targets, "seed", "processors busy")
    reached: dict[str, list[list[Reached | None]]] = {}
    for seed in options.seeds:
        for number, names in enumerate(options.groups(scenario)):
            folder = parent / f"{scenario}{number}-{seed}"
            for run in compare(names, scenario, seed, options, folder):
                reached.setdefault(run.program.title, []).append(run.reached)
    if len(options.seeds) > 1:
        print_head(f"{scenario}: median (range)", *options.targets)
        for title, of_seeds in reached.items():
            print_row(title, *map(medians, zip(*of_seeds, strict=True)))


def print_predictions(options: Options, folder: Path) -> None:
    print_head("virtual", TARGETS[0])
    prepare(folder, options.seeds[0], options)
    for name in options.only:
        if isinstance(program := PROGRAMS[name], Fluffle):
            print_row(program.title, predict(program, folder / name) or "not reached")


def prepare(folder: Path, seed: int, options: Options) -> None:
    folder.mkdir(parents=True)
    workload.write_data(fetch("fashion-mnist"), folder, seed, options.pretrained)


def parse(words: list[str]) -> Options:
    scenarios = [*SCENARIOS, "virtual"]
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", nargs="+", choices=PROGRAMS, default=[*PROGRAMS])
    parser.add_argument("--scenarios", nargs="+", choices=scenarios, default=scenarios)
    parser.add_argument("--seeds", nargs="+", type=int, default=[0], help="such as 0 1 2")
    parser.add_argument("--far", action="store_true", help="run on to the target of twenty rounds")
    parser.add_argument("--limit", type=int, help="give a run up after this many seconds")
    parser.add_argument("--together", action="store_true", help="run all programs at the same time")
    parser.add_argument("--pretrained", type=Path, help="fine-tune this file from pretrained.py")
    parser.add_argument("--folder", type=Path, help="a new folder that keeps the runs and logs")
    return Options(**vars(parser.parse_args(words)))


def main() -> None:
    options = parse(sys.argv[1:])
    if os.geteuid():
        sys.exit("network namespaces need root: use sudo")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(options.folder or temporary).resolve()
        for scenario in options.scenarios:
            if scenario == "virtual":
                print_predictions(options, folder / "virtual")
            else:
                print_scenario(scenario, options, folder)


if __name__ == "__main__":
    main()
