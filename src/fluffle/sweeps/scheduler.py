"""The work of a sweep: decides which run begins next, and records how each has ended.

A sweep takes the next unfinished run that no other sweep has locked (with a lock file). So several
commands can share a folder, and a killed sweep can continue. ``backends`` does the runs.
"""

import logging
import math
import shutil
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent import futures
from contextlib import ExitStack
from pathlib import Path

from filelock import FileLock, Timeout

from fluffle.aggregator.ledger.disk import explain_write_errors
from fluffle.aggregator.ledger.provenance import code_change
from fluffle.aggregator.ledger.view import read_run_meta
from fluffle.aggregator.run_context import RunContext
from fluffle.base.clocks import since_boot
from fluffle.base.logs import WarnOnce
from fluffle.base.signals import count_stops, stop_on_signal
from fluffle.executors.errors import Crashed
from fluffle.results.completion import FAILED
from fluffle.sweeps.archives import unpack_folder
from fluffle.sweeps.backends import PAUSED, Backend, InlineBackend
from fluffle.sweeps.display import SweepDisplay
from fluffle.sweeps.plan import SweepPlan
from fluffle.sweeps.planned_run import PlannedRun
from fluffle.sweeps.run_execution import RunOutcome
from fluffle.sweeps.run_statuses import has_ended, has_failed
from fluffle.sweeps.validation_scores import score

_log = logging.getLogger(__name__)
_REFRESH_S = 0.3
_AFTER_CRASH = "If memory is short, use fewer --jobs. The files in logs/ say where a crash was."


def run_pending(
    folder: Path,
    plan: SweepPlan,
    backend: Backend,
    display: SweepDisplay,
    until: float = math.inf,
    accept_changes: bool = False,
    measure: Callable[[Path], object] | None = None,
) -> bool:
    """Do the remaining runs of a sweep, and close the backend. Returns whether Ctrl-C or SIGTERM
    has interrupted the work.

    A run that fails writes the reason to its folder, and the sweep continues.

    until: the time of ``since_boot`` after which no run starts.
    accept_changes: whether a run may continue although its code or its data have changed.
    measure: reads a run's result, if a choice among the runs follows. The sweep then also waits for
        the runs that other sweeps do.
    Raises: UserError if a halving or a tuning cannot rank the runs, or if the backend is broken.
    """
    if plan.halving is not None:
        measure = score
    with ExitStack() as stack:
        dispatcher = _Dispatcher(folder, plan, backend, display, until, accept_changes, measure)
        stack.callback(dispatcher.unlock)  # only after the runs have stopped
        stack.callback(backend.close)
        if not isinstance(backend, InlineBackend):  # a run in this process handles signals itself
            stack.enter_context(stop_on_signal(dispatcher.stop))
        ladder = plan.ladder(folder)
        if ladder is not None:
            ladder.climb(dispatcher.work_and_wait, lambda: display.look(now=True))
        elif measure is not None:
            dispatcher.work_and_wait(plan.cells)
        else:
            dispatcher.work(plan.cells)
    return dispatcher.stopped


class _Dispatcher:
    """Gives runs to a backend, whenever the backend has room."""

    def __init__(
        self,
        folder: Path,
        plan: SweepPlan,
        backend: Backend,
        display: SweepDisplay,
        until: float,
        accept_changes: bool,
        measure: Callable[[Path], object] | None,
    ) -> None:
        self._is_told = False
        self._stops_before = count_stops()
        self._folder = folder
        self._plan = plan
        self._backend = backend
        self._display = display
        self._until = until
        self._accept_changes = accept_changes
        self._measure = measure
        self._running: dict[futures.Future[RunOutcome], PlannedRun] = {}
        #: The locks that this sweep holds, by the folders of their runs.
        self._locks: dict[str, FileLock] = {}
        self._warn = WarnOnce(_log)

    @property
    def stopped(self) -> bool:
        """Whether no further run may begin. A run may have taken the signal just before its end."""
        return self._is_told or count_stops() > self._stops_before

    def stop(self) -> None:
        """Stop soon. A signal handler may call this method."""
        self._is_told = True

    def unlock(self) -> None:
        """Leave all runs to other sweeps."""
        while self._locks:
            self._locks.popitem()[1].release()

    def work_and_wait(self, cells: Sequence[PlannedRun]) -> bool:
        """Do these runs, and wait for those of other sweeps. Returns whether all have ended."""
        while True:
            self.work(cells)
            if self.stopped:
                return False
            if all(has_ended(self._folder, cell) for cell in cells):
                return True
            if since_boot() >= self._until:
                return False
            time.sleep(_REFRESH_S)

    def work(self, cells: Sequence[PlannedRun]) -> None:
        """Do these runs, except for finished ones and those that another sweep has locked.

        If the backend breaks, the runs that it can still do are done before this is raised.
        """
        free = self._free(cells)
        errors = []
        while not self.stopped:
            while len(self._running) < self._backend.places and (cell := next(free, None)):
                self._begin(cell)
            if not self._running:
                break
            for future in futures.wait(self._running, _REFRESH_S, futures.FIRST_COMPLETED).done:
                cell = self._running.pop(future)
                if isinstance(error := future.exception(), Crashed):
                    self._take(cell, RunOutcome("failed", f"{error.what}. {_AFTER_CRASH}"))
                elif error:
                    errors.append(error)
                else:
                    self._take(cell, future.result())
            self._display.look()
        if errors and not self.stopped:
            raise errors[0]

    def _free(self, cells: Sequence[PlannedRun]) -> Iterator[PlannedRun]:
        """Yields each run that may begin, after locking it."""
        locks = self._folder / ".locks"
        locks.mkdir(exist_ok=True)
        for cell in cells:
            if since_boot() >= self._until:
                return
            lock = FileLock(locks / f"{cell.folder}.lock")
            try:
                lock.acquire(timeout=0)
            except Timeout:
                continue
            if has_ended(self._folder, cell):
                lock.release()
            else:
                self._locks[cell.folder] = lock
                yield cell

    def _begin(self, cell: PlannedRun) -> None:
        run = RunContext(
            cell.resolved.experiment,
            self._folder / cell.folder,
            code=cell.resolved.code,
            clock=self._plan.clock,
            accept_changes=self._accept_changes,
            is_shortened=self._is_shortened(cell),
        )
        self._running[self._backend.begin(run)] = cell

    def _is_shortened(self, cell: PlannedRun) -> bool:
        """Returns whether the run ends at a rung of a halving that is not the last one."""
        halving = self._plan.halving
        if halving is None:
            return False
        limit = halving.full(cell.resolved.experiment)
        full = halving.full(self._plan.cells[0].resolved.experiment)
        assert limit is not None  # Halving.check
        assert full is not None
        return not math.isclose(limit, full)

    def _take(self, cell: PlannedRun, ending: RunOutcome) -> None:
        place = self._folder / cell.folder
        for warning in ending.warnings:
            self._warn(warning, prefix=f"{cell.folder}: ")
        if ending.folder is not None:
            with explain_write_errors(place):
                unpack_folder(ending.folder, place)
        if ending.status == PAUSED:
            self._begin(cell)
            return
        if ending.status == "stopped":
            self.stop()
            return
        if ending.status == "failed":
            place.mkdir(parents=True, exist_ok=True)
            (place / FAILED).write_text(f"{ending.detail}\n", encoding="utf-8")
        elif self._measure is not None:
            self._measure(place)  # if there is no score, end the sweep now
        self._locks.pop(cell.folder).release()
        self._display.show_end(cell, ending.status)


def reset_failed_runs(folder: Path, plan: SweepPlan) -> None:
    """Let failed runs start again, because the user may have corrected the cause.

    If the user changed the run's code, the run starts from the beginning.
    """
    if ladder := plan.ladder(folder):
        ladder.forget_failed()
    for cell in plan.cells:
        place = folder / cell.folder
        experiment = cell.resolved.experiment
        code = cell.resolved.code
        if has_failed(place) and code_change(place, read_run_meta(place), experiment, code):
            shutil.rmtree(place)
        (place / FAILED).unlink(missing_ok=True)
