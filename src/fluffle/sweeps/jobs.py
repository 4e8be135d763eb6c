"""The work of a sweep. Any number of processes share the runs, and each process does one run at a
time.

A process takes the next unfinished run that no other process has locked (with a lock file). So
any number of processes can share a folder, and a killed sweep can continue. Under the virtual
clock, runs in one process reuse compiled functions where possible.

    python -P -m fluffle.sweeps.jobs FOLDER [UNTIL]

This command works on the sweep in FOLDER until all runs are done. After UNTIL (Unix time), this
process starts no run.
"""

from __future__ import annotations

import json
import logging
import math
import os
import shutil
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from filelock import FileLock, Timeout

from fluffle.aggregator.ledger.provenance import code_change
from fluffle.aggregator.ledger.view import recorded
from fluffle.base import logs
from fluffle.base.signals import Process, end, end_with, start, stopping, tell_to_stop
from fluffle.schemas import UserError
from fluffle.sweeps.halving import score
from fluffle.sweeps.plan import Cell, SweepPlan, load_plan
from fluffle.sweeps.standings import FAILED, has_ended, has_failed
from fluffle.worker.engines.hardware import take_card
from fluffle.worker.services.client_state import state_folder
from fluffle.worker.tasks.origins import log as of_files

_log = logging.getLogger(__name__)
_REFRESH_S = 0.3
#: The error message of a process begins with this text.
_SAID = "fluffle: "
#: The environment variable that passes ``accept_changes`` on to worker processes.
_ACCEPT = "FLUFFLE_ACCEPT_CHANGES"
#: The time in which a worker process must stop, in seconds.
_LEAVE_S = 30.0


def work(
    folder: Path,
    plan: SweepPlan,
    slots: int,
    on_end: Callable[[Cell, str], None] = lambda cell, how: None,
    decided: Callable[[], None] = lambda: None,
    until: float = math.inf,
    accept_changes: bool = False,
) -> bool:
    """Do the remaining runs of a sweep in this process; returns whether Ctrl-C interrupted it.

    A run that fails writes the reason to its folder, and the sweep continues.

    on_end: a function that is called for each run that ends in this process.
    decided: a function that is called when a rung of a halving is complete.
    until: the Unix time after which no run starts.
    accept_changes: whether a run may continue although its code or its data have changed.
    Raises: UserError if successive halving cannot rank the settings.
    """
    worker = _Worker(folder, plan, slots, on_end, until, accept_changes)
    ladder = plan.ladder(folder)
    if ladder is None:
        worker.work(plan.cells)
    else:
        ladder.climb(worker.work_and_wait, decided)
    return worker.stopped


@dataclass
class _Worker:
    """Executes runs of a sweep in this process."""

    folder: Path
    plan: SweepPlan
    slots: int
    on_end: Callable[[Cell, str], None]
    until: float
    accept_changes: bool
    #: Whether Ctrl-C stopped the work.
    stopped: bool = False
    #: Whether a run has already logged advice about its model. The advice is the same for all runs.
    advised: bool = False

    def __post_init__(self) -> None:
        from fluffle.worker.engines.reuse import Trainers

        self._shared = Trainers()
        self._locks = self.folder / ".locks"
        self._locks.mkdir(exist_ok=True)

    def work_and_wait(self, cells: Sequence[Cell]) -> bool:
        """Do these runs, and wait for those of other processes. Returns whether all have ended."""
        while True:
            self.work(cells)
            if all(has_ended(self.folder, cell) for cell in cells):
                return True
            if self.stopped or time.time() >= self.until:
                return False
            time.sleep(_REFRESH_S)

    def work(self, cells: Sequence[Cell]) -> None:
        """Do these runs, except for finished ones and those that another process has locked."""
        for cell in cells:
            try:
                lock = FileLock(self._locks / f"{cell.folder}.lock").acquire(timeout=0)
            except Timeout:
                continue
            with lock:
                if has_ended(self.folder, cell):
                    continue
                if time.time() >= self.until:
                    return
                summary = self._run(cell)
                if summary["status"] == "stopped":
                    self.stopped = True
                    return
                if summary["status"] == "failed":
                    place = self.folder / cell.folder
                    place.mkdir(parents=True, exist_ok=True)
                    (place / FAILED).write_text(f"{summary['detail']}\n", encoding="utf-8")
                elif self.plan.halving is not None:
                    score(self.folder / cell.folder)  # if there is no score, end the sweep now
                self.on_end(cell, str(summary["status"]))

    def _run(self, cell: Cell) -> dict[str, Any]:
        from fluffle.aggregator.run_context import RunContext
        from fluffle.monitor.display import Display
        from fluffle.runner.launch import launch
        from fluffle.runner.placement import Placement
        from fluffle.worker.checks import model_warnings

        before = self.advised
        self.advised = True
        try:
            with (
                logs.silenced(model_warnings.log) if before else nullcontext(),
                _only_warnings(),
                Display(cell.label, quiet=True) as display,
            ):
                code = cell.resolved.code
                clock = self.plan.clock
                folder = self.folder / cell.folder
                run = RunContext(
                    cell.resolved.experiment,
                    folder,
                    code=code,
                    clock=clock,
                    accept_changes=self.accept_changes,
                )
                return launch(run, display, Placement(slots=self.slots), shared=self._shared)
        except UserError as error:
            return {"status": "failed", "detail": str(error)}


def try_again(folder: Path, plan: SweepPlan) -> None:
    """Let failed runs start again, because the user may have corrected the cause.

    If the user changed the run's code, the run starts from the beginning.
    """
    if ladder := plan.ladder(folder):
        ladder.forget_failed()
    for cell in plan.cells:
        place = folder / cell.folder
        experiment = cell.resolved.experiment
        code = cell.resolved.code
        if has_failed(place) and code_change(place, recorded(place), experiment, code):
            shutil.rmtree(place)
        (place / FAILED).unlink(missing_ok=True)


def work_in_processes(
    folder: Path,
    jobs: int,
    shown: Callable[[], None],
    until: float = math.inf,
    accept_changes: bool = False,
) -> bool:
    """Work on the sweep in several processes. Returns whether Ctrl-C interrupted it.

    jobs: the number of processes.
    shown: a function that is called a few times a second.
    until: the Unix time after which no run starts.
    Raises: UserError if a process ends unexpectedly.
    """
    environment = {"FLUFFLE_SWEEP_PARENT": str(os.getpid())}
    environment[_ACCEPT] = "1" if accept_changes else ""
    place = folder / "logs"
    place.mkdir(exist_ok=True)
    processes: list[Process] = []
    stopped = threading.Event()

    def stop() -> None:
        stopped.set()
        tell_to_stop(processes)

    with stopping(stop):
        for number in range(jobs):
            words = [str(folder), str(until)]
            log = place / f"job-{number}.log"
            processes.append(start("fluffle.sweeps.jobs", words, log, environment))
        try:
            while any(process.poll() is None for process in processes):
                shown()
                time.sleep(_REFRESH_S)
        finally:
            if any(process.poll() is None for process in processes):
                stopped.set()
            end(processes, _LEAVE_S)
    shown()
    if not stopped.is_set() and any(p.returncode not in (0, 130) for p in processes):
        said = [place / f"job-{n}.log" for n, p in enumerate(processes) if p.returncode == 2]
        raise UserError(
            _last_words(said)
            or f"A process of the sweep ended unexpectedly. {place} contains its log. To continue, "
            "repeat the command."
        )
    return stopped.is_set()


def _last_words(logs: Sequence[Path]) -> str:
    """Returns the error message of a process that stopped; empty if there is none."""
    texts = [path.read_text(encoding="utf-8", errors="replace") for path in logs]
    lines = [line for text in texts for line in text.splitlines()[-1:]]
    return next((line.removeprefix(_SAID) for line in lines if line.startswith(_SAID)), "")


@contextmanager
def _only_warnings() -> Iterator[None]:
    """Hide the progress of runs within the context, because the sweep shows its own progress.

    The log still reports how a file was read, but only once, and not for each run.
    """
    unchanged = logs.silenced(of_files, of_files.getEffectiveLevel())
    with unchanged, logs.silenced(logging.getLogger("fluffle"), logging.WARNING):
        yield


def main() -> None:
    """The program of a sweep's worker processes. Each process has one training thread."""
    folder = Path(sys.argv[1])
    until = float(sys.argv[2]) if len(sys.argv) > 2 else math.inf
    parent = int(os.environ.get("FLUFFLE_SWEEP_PARENT", "0"))
    end_with(parent, lambda: signal.raise_signal(signal.SIGTERM))
    with logs.installed("info", "text"):
        take_card(state_folder())
        try:
            stopped = work(
                folder,
                load_plan(folder),
                1,
                on_end=lambda cell, how: print(json.dumps([cell.folder, how]), flush=True),
                until=until,
                accept_changes=os.environ.get(_ACCEPT) == "1",
            )
        except UserError as error:
            print(f"{_SAID}{error}", file=sys.stderr)
            sys.exit(2)
    sys.exit(130 if stopped else 0)


if __name__ == "__main__":
    main()
