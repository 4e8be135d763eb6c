"""Runs programs side by side under the same faults, and measures each."""

import json
import math
import os
import statistics
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import NamedTuple

import numpy as np
import training
import workload
from contenders import Contender
from machines import Fleet
from scenarios import KILL_S, LIMIT_S, PAUSE_S, PLACES, TARGET, VANISH_S

#: A run goes on for this long after the target, so that updates on their way do not count as lost.
AFTER_S = 25
#: Linux's load average follows the load with this time constant, so it still has the programs'
#: imports when the clock starts. Its change tells by how much its mean differs from the load's.
LOAD_LAG_S = 60


class Result(NamedTuple):
    """What a run has cost until the target, or until the time limit."""

    #: Infinite if the run has not reached the target.
    seconds: float
    size: float
    trainings: int
    lost: int
    #: The share of the time in which the four machines train.
    busy: float
    #: The machine's mean load while the clock runs.
    load: float


class Run:
    def __init__(self, program: Contender, scenario: str, folder: Path, cleanup: ExitStack) -> None:
        self._program = program
        self._hosts = cleanup.enter_context(ExitStack())
        self.fleet = Fleet(scenario, folder, program.python(), program.imports, self._hosts)
        self._began = self._reached = math.inf
        self._versions = 0
        #: The time, the bytes so far, and the load average.
        self._samples: list[tuple[float, int, float]] = []

    def start(self) -> None:
        self._program.start(self.fleet)
        self.fleet.wait((self.fleet.folder / "ready").exists)

    def watch(self, seed: int) -> Result:
        with self._hosts, ThreadPoolExecutor(1) as thread:
            self._sample()
            # An evaluation must not delay a fault.
            evaluations = thread.submit(self._evaluate)
            try:
                self._disturb(self._faults(seed), evaluations.done)
            finally:
                self.fleet.stopped.set()
            evaluations.result()
        return self._result()

    def _faults(self, seed: int) -> list[tuple[float, Callable[[], None]]]:
        fleet, faults = self.fleet, []
        if fleet.scenario == "killed":
            faults += [(KILL_S, fleet.centre.kill), (KILL_S + PAUSE_S, fleet.restart_centre)]
        if fleet.scenario == "vanishing":
            for number, second in enumerate(VANISH_S, seed):
                place = number % len(PLACES)
                faults.append((second, partial(fleet.vanish, place)))
                faults.append((second + PAUSE_S, partial(fleet.replace, place)))
        return faults

    def _disturb(
        self, faults: list[tuple[float, Callable[[], None]]], has_ended: Callable[[], bool]
    ) -> None:
        while not has_ended():
            time.sleep(0.2)
            self._sample()
            if faults and self._reached == math.inf and time.time() > self._began + faults[0][0]:
                faults.pop(0)[1]()

    def _sample(self) -> None:
        size = sum(site.traffic() for site in self.fleet.sites)
        self._samples.append((time.time(), size, os.getloadavg()[0]))

    def _evaluate(self) -> None:
        folder = self.fleet.folder
        self.fleet.wait(self._evaluate_next)
        while self._reached == math.inf and time.time() < self._began + LIMIT_S:
            if not self._evaluate_next() and self.fleet.stopped.wait(1):
                raise RuntimeError(f"{folder} was stopped")
        self.fleet.stopped.wait(self._ended() + AFTER_S - time.time())

    def _evaluate_next(self) -> bool:
        folder = self.fleet.folder
        if not (found := self._program.version(folder, self._versions)):
            return False
        made_at, weights = found
        self._began = min(self._began, made_at)
        accuracy, _ = workload.accuracies(weights, folder.parent)
        with (folder / "versions.jsonl").open("a") as log:
            print(json.dumps([self._versions, made_at - self._began, accuracy]), file=log)
        if accuracy >= TARGET:
            self._reached = made_at
        self._versions += 1
        return True

    def _ended(self) -> float:
        return min(self._reached, self._began + LIMIT_S)

    def _result(self) -> Result:
        began, ended = self._began, self._ended()
        times, sizes, loads = zip(*self._samples, strict=True)
        first, last = np.interp([began, ended], times, sizes)
        load = statistics.fmean(load for at, _, load in self._samples if began <= at <= ended)
        load_before, load_after = np.interp([began, ended], times, loads)
        trainings = training.finished(self.fleet.folder)
        names = {one.name for one in trainings if one.ended <= ended}
        busy_s = sum(max(0, min(one.ended, ended) - one.began) for one in trainings)
        return Result(
            seconds=self._reached - began,
            size=float(last - first),
            trainings=len(names),
            lost=len(names - self._program.counted(self.fleet.folder)),
            busy=busy_s / len(PLACES) / (ended - began),
            load=load + LOAD_LAG_S * float(load_after - load_before) / (ended - began),
        )


def race(programs: dict[str, Contender], scenario: str, seed: int, folder: Path) -> list[Result]:
    """Each program has machines and links of its own. The folder must have the workload's data."""
    with ExitStack() as cleanup, ThreadPoolExecutor(len(programs)) as threads:
        runs = [
            Run(program, scenario, folder / name, cleanup) for name, program in programs.items()
        ]
        try:
            list(threads.map(Run.start, runs))
            (folder / "go").touch()
            return list(threads.map(partial(Run.watch, seed=seed), runs))
        finally:
            for run in runs:
                run.fleet.stopped.set()
