"""A sweep keeps the defaults with which an earlier release began it. New runs
get them too, because a row must not average over two methods. A strategy that is new to the sweep
gets today's defaults. A retired formula cannot be kept, so tables keep its runs apart.
"""

import json
import logging
from collections.abc import Callable, Iterable
from dataclasses import replace

from fluffle.aggregator.ledger.earlier import aggregation_as_begun, dp_sgd_as_begun
from fluffle.aggregator.ledger.resume_settings import training_as_begun
from fluffle.schemas import Experiment
from fluffle.sweeps.planned_run import PlannedRun

_log = logging.getLogger(__name__)


def earlier_defaults(
    runs: Iterable[tuple[PlannedRun, PlannedRun]], is_earlier: bool
) -> Callable[[PlannedRun], PlannedRun] | None:
    """Returns a function that gives a run the sweep's defaults; None if these are today's.

    runs: each known run as it is stored, and as it is planned now. is_earlier: as in ``SweepPlan``.
    """
    by_folder: dict[str, Experiment] = {}
    by_row: dict[str, Experiment] = {}
    by_method: dict[tuple[object, ...], Experiment] = {}
    for stored, planned in runs:
        began, given = stored.resolved.experiment, planned.resolved.experiment
        by_folder[stored.folder] = began
        by_row.setdefault(_row_of(planned), began)
        if _as_begun(given, began, is_earlier) != given:
            by_method.setdefault(_method_of(given), began)
    if not by_method:
        return None

    def adjust(cell: PlannedRun) -> PlannedRun:
        experiment = cell.resolved.experiment
        began = by_folder.get(cell.folder) or by_row.get(_row_of(cell))
        began = began or by_method.get(_method_of(experiment))
        if began is None:
            return cell
        experiment = _as_begun(experiment, began, is_earlier)
        return replace(cell, resolved=replace(cell.resolved, experiment=experiment))

    _log.info("this sweep still uses the defaults with which it began")
    return adjust


def _as_begun(experiment: Experiment, began: Experiment, is_earlier: bool) -> Experiment:
    aggregation = aggregation_as_begun(experiment, began, is_earlier)
    training = training_as_begun(experiment, began)
    experiment = experiment.model_copy(update={"aggregation": aggregation, "training": training})
    return experiment.model_copy(update={"dp_sgd": dp_sgd_as_begun(experiment, began)})


def _row_of(cell: PlannedRun) -> str:
    return json.dumps(cell.compared, sort_keys=True)


def _method_of(experiment: Experiment) -> tuple[object, ...]:
    """Returns the strategy, and the settings on which its defaults have depended."""
    is_hidden = experiment.privacy is not None, experiment.secure_aggregation is not None
    return experiment.aggregation.strategy, experiment.participation.mode, *is_hidden
