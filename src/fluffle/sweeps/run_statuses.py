"""The status of a sweep's runs, as their folders show it."""

from contextlib import suppress
from math import inf
from pathlib import Path

from fluffle.aggregator.ledger.view import open_ledger, read_run_meta
from fluffle.results.completion import FAILED
from fluffle.schemas import UserError
from fluffle.sweeps.planned_run import PlannedRun

#: Statuses of a run that has ended and is not repeated.
DONE = ("finished", "aborted")


def status_of(folder: Path) -> str:
    """Returns the status of a sweep's run: waiting, running, finished, aborted or failed.

    If a run failed before this sweep began, it is waiting, because the sweep tries it again.
    """
    if has_failed(folder):
        return "failed"
    found = read_run_meta(folder).get("status")
    return found if found and found != "failed" else "waiting"


def has_failed(folder: Path) -> bool:
    """Returns whether a run failed in this sweep and has not been repeated."""
    return (folder / FAILED).exists()


def reason_of(folder: Path) -> str:
    """Returns the reason why a run of a sweep failed, in a line."""
    with suppress(OSError):
        return (folder / FAILED).read_text(encoding="utf-8").strip()
    return ""


def has_ended(folder: Path, cell: PlannedRun) -> bool:
    """Returns whether this run of the sweep has failed or has reached its limit."""
    how = status_of(folder / cell.folder)
    if how not in DONE:
        return how == "failed"
    try:
        place = folder / cell.folder
        with open_ledger(place) as ledger:
            ran = ledger.experiment.experiment
    except UserError:  # another process continues the run and has just begun a new ledger
        return False
    wanted = cell.resolved.experiment.experiment
    has_time = (ran.max_minutes or inf) >= (wanted.max_minutes or inf)
    return ran.versions >= wanted.versions and has_time
