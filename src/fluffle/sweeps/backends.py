"""Where the runs of a sweep take place: in this process, in other processes, or on a cluster.
``on_hosts`` has the backend for rented machines.

A worker of a cluster may share no disk with the sweep. It receives a run's folder, continues the
run in a temporary folder until its next checkpoint, and sends the folder back. The sweep then sends
the run out again. So a lost machine or Ctrl-C costs only the minutes since that checkpoint.
"""

import json
import logging
import os
from collections.abc import Mapping
from concurrent.futures import Future
from dataclasses import replace
from functools import cache, partial
from pathlib import Path
from typing import Any, Protocol

from fluffle.aggregator.ledger.experiment_and_environment import ENVIRONMENT
from fluffle.aggregator.ledger.provenance import PROVENANCE, named_classes
from fluffle.aggregator.ledger.summary import SUMMARY
from fluffle.aggregator.run_context import RunContext
from fluffle.base import logs
from fluffle.executors.factory import make_executor
from fluffle.executors.interface import SetUp
from fluffle.schemas import UserError
from fluffle.simulation.checkpoint_schedule import EVERY
from fluffle.sweeps.archives import pack_folder, unpack_folder
from fluffle.sweeps.plan import SweepPlan
from fluffle.sweeps.run_copies import temporary_folder, text_for_sweep
from fluffle.sweeps.run_execution import LocalRuns, RunOutcome, RunsAtSites
from fluffle.worker.services.process_set_up import CodeCheck, ProcessSetUp

#: The status of a run that a cluster's worker has sent back before its end.
PAUSED = "paused"
#: How many warnings of a run the sweep shows. The log of the run's process has all of them.
_MAX_WARNINGS = 10


class Backend(Protocol):
    """Does runs."""

    @property
    def places(self) -> int:
        """How many runs can take place at the same time."""

    def begin(self, run: RunContext) -> Future[RunOutcome]:
        """Start or continue a run."""

    def close(self) -> None:
        """Stop all runs."""


class InlineBackend:
    """Does or leads each run at once, in this process."""

    places = 1

    def __init__(self, runs: LocalRuns | RunsAtSites) -> None:
        self._runs = runs

    def begin(self, run: RunContext) -> Future[RunOutcome]:
        """As ``Backend.begin``."""
        return ended_future(self._runs.do(run))

    def close(self) -> None:
        """Does nothing."""


class RemoteBackend:
    """Does one run in each of several processes, or on each worker of a cluster."""

    def __init__(self, folder: Path, plan: SweepPlan, jobs: int, cluster: Any) -> None:
        """Raises: UserError if the cluster cannot be reached."""
        self._shares_disk = cluster is None
        sources = {
            (cell.resolved.code.absolute(), tuple(named_classes(cell.resolved.experiment)))
            for cell in plan.cells
        }
        set_up: SetUp = [
            *([partial(_print_into, folder.absolute() / "logs")] if self._shares_disk else []),
            ProcessSetUp.like_here(engine=None, on_cluster=cluster is not None),
            *(CodeCheck.like_here(code, list(names)) for code, names in sources),
            partial(_begin_sweep, os.environ.get(EVERY, "")),
        ]
        processes = min(jobs, len(plan.cells))
        self._executor = make_executor(processes, cluster, set_up, calls_stop=True)

    @property
    def places(self) -> int:
        """As ``Backend.places``. If a cluster has no workers, one run waits for them."""
        return max(1, self._executor.slots)

    def begin(self, run: RunContext) -> Future[RunOutcome]:
        """As ``Backend.begin``."""
        run = replace(run, code=run.code.absolute())
        if self._shares_disk:
            return self._executor.submit(_do, run)
        try:
            folder = pack_folder(run.folder)
        except UserError as error:
            return ended_future(RunOutcome("failed", str(error)))
        return self._executor.submit(do_with_copy, run, folder, {})

    def close(self) -> None:
        """As ``Backend.close``. Processes save a checkpoint first."""
        self._executor.shutdown(cancel_futures=True)


def ended_future(ending: RunOutcome) -> Future[RunOutcome]:
    """Returns a future that already has this result."""
    future: Future[RunOutcome] = Future()
    future.set_result(ending)
    return future


# ---- in the other process


def _print_into(folder: Path) -> None:
    """Send what the user's code and the libraries print to a file, away from the display."""
    folder.mkdir(exist_ok=True)
    with (folder / f"job-{os.getpid()}.log").open("ab") as log:
        os.dup2(log.fileno(), 1)
        os.dup2(log.fileno(), 2)


@cache
def _runs() -> LocalRuns:
    return LocalRuns(slots=1)


def _begin_sweep(checkpoint_every: str) -> None:
    os.environ[EVERY] = checkpoint_every
    _runs.cache_clear()


class _Warnings(logging.Handler):
    """Collects the first warnings of a run, for the sweep's process."""

    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self.texts: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        text = record.getMessage()
        if len(self.texts) < _MAX_WARNINGS and text not in self.texts:
            self.texts.append(text)


def _do(run: RunContext) -> RunOutcome:
    warnings = _Warnings()
    logger = logging.getLogger("fluffle")
    logger.addHandler(warnings)
    try:
        with logs.command_logging("info", "text"):
            ending = _runs().do(run)
    finally:
        logger.removeHandler(warnings)
    return replace(ending, warnings=warnings.texts)


def do_with_copy(run: RunContext, folder: bytes | None, here: Mapping[str, str]) -> RunOutcome:
    """Continue a run in a copy of its folder, until its next checkpoint.

    here: the paths on this machine of the sweep's code and data, by their paths at the sweep.
    """
    with temporary_folder() as temporary:
        copy = Path(temporary, run.folder.name)
        if folder is not None:
            unpack_folder(folder, copy)
        _replace_paths(copy, here)
        ending = _do(replace(run, folder=copy, pauses=True))
        there = {own: path for path, own in here.items()} | {str(copy): str(run.folder)}
        _replace_paths(copy, there)
        try:
            folder = pack_folder(copy)
        except UserError as error:
            return RunOutcome("failed", str(error))
    status = PAUSED if ending.status == "stopped" else ending.status
    said = [ending.detail, *ending.warnings]
    detail, *warnings = (text_for_sweep(text, copy, run.folder) for text in said)
    return RunOutcome(status, detail, warnings, folder)


def _replace_paths(folder: Path, paths: Mapping[str, str]) -> None:
    """A run folder must name the places where the user finds its code and data."""
    for file in (folder / name for name in (SUMMARY, PROVENANCE, ENVIRONMENT)):
        if file.exists():
            text = file.read_text(encoding="utf-8")
            for old, new in paths.items():
                text = text.replace(json.dumps(old), json.dumps(new))
            file.write_text(text, encoding="utf-8")
