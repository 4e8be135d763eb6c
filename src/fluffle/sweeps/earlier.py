"""A sweep keeps the defaults of ``[aggregation]`` with which an earlier release began it. New runs
get them too, because a table must not average over two strategies.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from dataclasses import replace

from fluffle.aggregator.ledger.earlier import aggregation_as_begun
from fluffle.schemas import Experiment
from fluffle.sweeps.planned_run import PlannedRun

_log = logging.getLogger(__name__)


def earlier_defaults(
    runs: Iterable[tuple[PlannedRun, PlannedRun]], is_earlier: bool
) -> Callable[[PlannedRun], PlannedRun] | None:
    """Returns a function that gives a run the sweep's defaults; None if these are today's.

    runs: each known run as it is stored, and as it is planned now. is_earlier: as in ``SweepPlan``.
    """
    by_mode: dict[str, Experiment] = {}  # rounds and asynchronous runs have different defaults
    by_folder: dict[str, Experiment] = {}
    for stored, planned in runs:
        began, given = stored.resolved.experiment, planned.resolved.experiment
        if aggregation_as_begun(given, began, is_earlier) != given.aggregation:
            by_mode.setdefault(began.participation.mode, began)
            by_folder[stored.folder] = began
    if not by_mode:
        return None

    def adjust(cell: PlannedRun) -> PlannedRun:
        experiment = cell.resolved.experiment
        began = by_folder.get(cell.folder) or by_mode.get(experiment.participation.mode)
        if began is None:
            return cell
        table = aggregation_as_begun(experiment, began, is_earlier)
        experiment = experiment.model_copy(update={"aggregation": table})
        return replace(cell, resolved=replace(cell.resolved, experiment=experiment))

    _log.info("this sweep still uses the defaults of [aggregation] with which it began")
    return adjust
