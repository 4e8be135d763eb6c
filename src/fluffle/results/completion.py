"""Which runs may be averaged and ranked. Tables, figures, tests and choices all ask this module.

A run is *finished* if it has ended as its experiment plans: at a limit, at a target, or by
``patience``. Any other run is unfinished, and counts in no mean and no ranking.

A run that a halving has stopped is finished, but has another length than its sweep plans. It is
compared only with runs of its own length.
"""

import json
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import cache
from math import inf, isclose
from pathlib import Path
from typing import NamedTuple

from fluffle.aggregator.ledger.corruption_checks import STUMBLES
from fluffle.aggregator.ledger.reader import LEDGER, NoRun
from fluffle.aggregator.ledger.run_life import Recorded, life_in
from fluffle.aggregator.ledger.view import open_ledger
from fluffle.schemas import UserError
from fluffle.worker.files.reading_summary import format_names

#: The plan in a sweep's folder.
PLAN = "sweep.json"
#: The file in a run's folder that contains the reason for a failure in a sweep.
FAILED = "failed.txt"
FINISHED = "finished"
#: The status of a run that its sweep has still to begin, or to continue to a higher limit.
WAITING = "waiting"
#: How many unfinished runs a message names.
_NAMED = 20


class Completion(NamedTuple):
    """How far a run has come."""

    status: str = FINISHED
    #: The limit of a finished run, if its sweep plans another one.
    stopped_at: str | None = None
    has_version: bool = True
    is_planned: bool = False

    @property
    def is_finished(self) -> bool:
        """Whether the run counts in means."""
        return self.status == FINISHED

    @property
    def remark(self) -> str:
        """What a reader must know about the run's length; "" if nothing."""
        if self.is_finished:
            return f"stopped at {self.stopped_at}" if self.stopped_at else ""
        return self.status


class _Limit(NamedTuple):
    versions: int
    minutes: float


class _Plan(NamedTuple):
    #: By the names of the runs' folders.
    limits: Mapping[str, _Limit]
    has_halving: bool = False


def completions(folders: Iterable[Path]) -> dict[Path, Completion]:
    """Returns how far each run has come. An unreadable one is left to the next reader's message."""
    plan_in = cache(_plan_in)
    found = {}
    for folder in folders:
        place = folder.resolve()
        plan = plan_in(place.parent)
        found[folder] = _completion(folder, plan.limits.get(place.name), plan.has_halving)
    return found


def is_finished(folder: Path) -> bool:
    """Returns whether a run has finished at the limit that it was given last."""
    return (folder / LEDGER).exists() and _completion(folder, None, False).is_finished


def unfinished_note(found: Mapping[Path, Completion], left_out: Iterable[Path]) -> str:
    """Returns a sentence that names these of all runs; "" if there are none."""
    begun_first = sorted(left_out, key=lambda folder: found[folder].status == WAITING)
    is_unique = len({folder.name for folder in found}) == len(found)
    names = [f"{one.name if is_unique else one} ({found[one].remark})" for one in begun_first]
    if not names:
        return ""
    count = f"{len(names):,} of {len(found):,} runs"
    have = "has not finished and is" if len(names) == 1 else "have not finished and are"
    return f"{count} {have} left out: {format_names(names, _NAMED)}."


def only_finished(folders: Iterable[Path]) -> tuple[list[Path], str]:
    """Returns the finished runs, and the ``unfinished_note`` about the others."""
    found = completions(folders)
    others = [folder for folder, one in found.items() if not one.is_finished]
    return [one for one in found if found[one].is_finished], unfinished_note(found, others)


def _completion(folder: Path, planned: _Limit | None, has_halving: bool) -> Completion:
    is_planned = planned is not None
    has_failed = (folder / FAILED).exists()
    try:
        with open_ledger(folder) as ledger:
            has_version = ledger.latest_version() >= 0
            status = (
                life_in(folder, Recorded.of(ledger)).word if "status" in ledger.meta else WAITING
            )
            experiment = ledger.experiment if has_version else None
    except NoRun:
        if not (is_planned or (folder / LEDGER).exists()):
            return Completion()
        return Completion("failed" if has_failed else WAITING, None, False, is_planned)
    except (UserError, *STUMBLES):
        return Completion(is_planned=is_planned)
    status = "failed" if has_failed else status
    if experiment is None:
        return Completion(status, None, False, is_planned)
    # Without this key, "aborted" means that no update came before a halving's limit.
    if status == "aborted" and experiment.aggregation.on_deadline != "abort":
        status = FINISHED
    limit = _Limit(experiment.experiment.versions, experiment.experiment.max_minutes or inf)
    if status != FINISHED or planned is None or all(map(isclose, limit, planned, strict=False)):
        return Completion(status, is_planned=is_planned)
    if not has_halving and (limit.versions < planned.versions or limit.minutes < planned.minutes):
        return Completion(WAITING, is_planned=True)
    return Completion(FINISHED, _own_limit(limit, planned), is_planned=True)


def _own_limit(limit: _Limit, planned: _Limit) -> str:
    if limit.versions == planned.versions and limit.minutes < inf:
        return f"{limit.minutes * 60:g} s"
    return "1 version" if limit.versions == 1 else f"{limit.versions} versions"


def _plan_in(sweep: Path) -> _Plan:
    with suppress(OSError, ValueError, KeyError, TypeError):  # no sweep, or a damaged plan
        plan = json.loads((sweep / PLAN).read_text(encoding="utf-8"))
        tables = {run["folder"]: run["experiment"]["experiment"] for run in plan["runs"]}
        limits = {
            folder: _Limit(table["versions"], table.get("max_minutes") or inf)
            for folder, table in tables.items()
        }
        return _Plan(limits, "halving" in plan)
    return _Plan({})
