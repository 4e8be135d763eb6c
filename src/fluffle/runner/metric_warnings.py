"""Before a run, says what its metrics will mean, and what they cannot show."""

import logging
import re
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

import numpy as np

from fluffle.aggregator.ledger.view import open_ledger, read_run_facts, read_run_meta
from fluffle.aggregator.run_context import RunContext
from fluffle.base.logs import as_python_warnings
from fluffle.schemas import Plan, UserError
from fluffle.schemas.metrics.criterion import criterion_of
from fluffle.worker.checks.held_out import check_auc_can_decide, held_out_warnings
from fluffle.worker.checks.logger import log
from fluffle.worker.data.nested_arrays import labels_of
from fluffle.worker.engines.registry import engine_for
from fluffle.worker.language.task import LanguageTask
from fluffle.worker.metrics.built_in import OF_POSITIVE
from fluffle.worker.metrics.kinds import by_name
from fluffle.worker.tasks.registry import TASKS, load_task
from fluffle.worker.tasks.task import Task, classes_of, positive_of

_log = logging.getLogger(__name__)


def check_measuring(run: RunContext) -> None:
    """Call this after the task has read its examples."""
    plan = Plan.of(run.experiment, "delta", code=run.code)
    task = load_task(plan)
    task._fluffle.fold.check_followed()
    is_own = type(task) not in TASKS.values()
    has_categories = isinstance(task, LanguageTask) and not task.material.classes
    meta = read_run_meta(run.folder)
    if (
        "experiment" not in meta
        and criterion_of(run.experiment.experiment.best_by, {}).name == "auc"
    ):
        check_auc_can_decide(task)
    with as_python_warnings():
        for doubt in held_out_warnings(task) if is_own and not has_categories else ():
            _log.warning("%s", doubt)
        if not log.isEnabledFor(logging.WARNING):  # the rest is the same in all runs of a sweep
            return
        if plan.task.stratify and not len(task._held_out):
            log.warning("task.stratify has no effect, because no validation share is set aside")
        if plan.task.positive is not None or (is_own and _has_two_classes(task)):
            _name_positive_class(plan, task)
        if is_own and meta.get("status") == "finished":
            _warn_of_new_metrics(run, _metrics(plan, task))


def _has_two_classes(task: Task) -> bool:
    labels = labels_of(task._read["dataset"].y) if "dataset" in task._read else None
    return labels is not None and labels.dtype.kind in "biuf" and {*np.unique(labels)} == {0, 1}


def _name_positive_class(plan: Plan, task: Task) -> None:
    named = [one for one in _metrics(plan, task).values() if str(one) in OF_POSITIVE]
    chosen = positive_of(task)
    if named:
        number = 1 if chosen is None else chosen
        name = dict(enumerate(classes_of(task))).get(number, number)
        how = " To choose the other, set task.positive (in Python: positive=)." * (chosen is None)
        _log.info("The positive class of %s is %s.%s", ", ".join(named), name, how)
    elif chosen is not None:
        log.warning("task.positive has no effect without the metric 'recall', 'precision' or 'f1'")


def _warn_of_new_metrics(run: RunContext, metrics: Mapping[str, Any]) -> None:
    with open_ledger(run.folder) as ledger:
        measured = [*map(_letters, read_run_facts(ledger).metrics)]
    # A metric's results may have longer names, such as validation_dice_0.
    new = [name for name in metrics if not any(_letters(name) in one for one in measured)]
    if new and measured:
        log.warning(
            f"The finished run in {run.folder} has no {', '.join(new)}, and its versions are not "
            "measured again. To get this metric, choose another out, or raise versions."
        )


def _letters(name: str) -> str:
    """Keras reports ``MeanSquaredError`` as ``mean_squared_error``, and numbers its objects."""
    return re.sub(r"_\d+$|_", "", name.lower())


def _metrics(plan: Plan, task: Task) -> dict[str, Any]:
    """Returns the task's metrics by name, as far as they have one."""
    metrics: Any = task.metrics
    if metrics is None and engine_for(plan).uses_keras:
        from fluffle.worker.tasks.keras.losses import metrics_of
        from fluffle.worker.training.keras.building import new_model, seeded

        with seeded(plan.seed):
            metrics = metrics_of(task, new_model(task))
    if isinstance(metrics, Mapping):
        return dict(metrics)
    found: dict[str, Any] = {}
    for metric in metrics if isinstance(metrics, list | tuple) else [metrics]:
        with suppress(UserError):
            is_of_keras = hasattr(metric, "update_state") and hasattr(metric, "name")
            found |= {metric.name: metric} if is_of_keras else by_name([metric])
    return found
