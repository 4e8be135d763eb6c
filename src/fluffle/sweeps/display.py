"""The display of a sweep: how many runs are done, and the remaining time."""

import logging
import sys
import time
from pathlib import Path
from typing import Any

from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn

from fluffle.base.durations import seconds_unit
from fluffle.monitor.notebook_display import NotebookBlock, in_notebook
from fluffle.sweeps.plan import SweepPlan
from fluffle.sweeps.planned_run import PlannedRun
from fluffle.sweeps.run_statuses import has_ended, reason_of, status_of

_log = logging.getLogger(__name__)
#: Seconds between lines if the output is neither a terminal nor a notebook.
_LINE_EVERY_S = 10.0
#: Seconds between checks of the run folders. A check of many folders takes a while.
_LOOK_EVERY_S = 1.0


class SweepDisplay:
    """Shows a sweep's progress on a terminal (stderr) or in a notebook; otherwise logs lines."""

    def __init__(self, folder: Path, plan: SweepPlan, *, shown: bool) -> None:
        self._folder = folder
        self._plan = plan
        #: Ended runs, each with its limit.
        self._ended: set[tuple[str, int, float | None]] = set()
        self._failed = 0
        self._ladder = plan.ladder(folder)
        #: How many of the halving's decisions are already logged, or are older than this display.
        self._said = len(self._ladder.news()) if self._ladder else 0
        console = Console(file=sys.stderr, highlight=False)
        self._notebook = NotebookBlock() if shown and in_notebook() else None
        self._progress = Progress(
            TextColumn("{task.description}"),
            BarColumn(30),
            MofNCompleteColumn(),
            TextColumn("runs"),
            TimeRemainingColumn(),
            console=console,
            transient=True,
            disable=not shown or not console.is_terminal or self._notebook is not None,
        )
        self._lines = shown and self._notebook is None and not console.is_terminal
        self._task = self._progress.add_task(folder.name, total=len(plan.cells))
        self._last_line = time.monotonic()
        self._last_look = 0.0
        #: When this display began, and how many runs had ended then.
        self._began = time.monotonic()
        self._before = 0.0

    def __enter__(self) -> SweepDisplay:
        self._progress.start()
        if self._notebook is not None:
            self._notebook.start()
        self.look(now=True)
        self._began, self._before = time.monotonic(), self._progress.tasks[0].completed
        return self

    def __exit__(self, *exc: object) -> None:
        self.look(now=True)
        self._progress.stop()
        if self._notebook is not None:
            self._notebook.stop()
        if self._failed:
            _log.warning(
                "%s of the runs in %s failed. failed.txt in each run's folder gives the reason.",
                self._failed,
                self._folder,
            )

    def show_end(self, cell: PlannedRun, how: str) -> None:
        """Show that a run has ended."""
        if (key := _key(cell)) in self._ended:
            return
        self._ended.add(key)
        if how == "failed":
            self._failed += 1
            why = reason_of(self._folder / cell.folder)
            _log.warning("%s failed: %s", cell.folder, why)
        self._progress.advance(self._task)
        self._show()

    def look(self, now: bool = False) -> None:
        """Show the runs that have ended in any process since the last check."""
        if not now and time.monotonic() - self._last_look < _LOOK_EVERY_S:
            return
        self._last_look = time.monotonic()
        behind, here, ahead = self._plan.stage(self._folder)
        for cell in here:
            if _key(cell) not in self._ended and has_ended(self._folder, cell):
                self.show_end(cell, status_of(self._folder / cell.folder))
        ended = sum(_key(cell) in self._ended for cell in here)
        total = behind + len(here) + ahead
        self._progress.update(self._task, completed=behind + ended, total=total)
        if self._ladder is not None:
            for line in self._ladder.news()[self._said :]:
                self._said += 1
                _log.info(line)

    def _show(self) -> None:
        task: Any = self._progress.tasks[0]
        if self._notebook is not None:
            self._notebook.update(self._progress.get_renderable())
        elif self._lines and time.monotonic() - self._last_line >= _LINE_EVERY_S:
            self._last_line = time.monotonic()
            _log.info("%d of %d runs%s", task.completed, task.total, self._left(task))

    def _left(self, task: Any) -> str:
        """Returns the estimated time left as text; "" if no run has ended here yet."""
        done = task.completed - self._before
        if done <= 0 or task.completed >= task.total:
            return ""
        left_s = (time.monotonic() - self._began) / done * (task.total - task.completed)
        by, unit = seconds_unit(left_s)
        return f", about {left_s / by:.0f} {unit} left"


def _key(cell: PlannedRun) -> tuple[str, int, float | None]:
    until = cell.resolved.experiment.experiment
    return cell.folder, until.versions, until.max_minutes
