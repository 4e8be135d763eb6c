"""Checks before a run whether a task's metrics can be sent, and whether they fit the experiment."""

from typing import Any

import numpy as np

from fluffle.schemas import Experiment, UserError
from fluffle.schemas.messages import VALIDATION
from fluffle.schemas.metrics.criterion import NAMED, Criterion
from fluffle.schemas.wire.field_types import MAX_METRICS
from fluffle.worker.checks.logger import log
from fluffle.worker.data.nested_arrays import labels_of, leaves
from fluffle.worker.tasks.keras.losses import named_accuracy
from fluffle.worker.tasks.task import Task, examples_of

#: An evaluation adds at most this number of metrics about differences between clients.
_BY_CLIENT = 8
#: A class dominates if it has most examples, and this many times as many as any other class.
_DOMINATES = 3
#: Among fewer examples, a class may dominate by chance.
_ENOUGH = 50


def check_metrics(
    metrics: dict[str, Any],
    experiment: Experiment | None,
    task: Task | None = None,
    ignored: int = -1,
    is_yes_or_no: bool = False,
) -> None:
    """Raises: UserError if these metrics cannot be sent, or if the experiment needs a metric that
    is missing. task: if it is given, a line says if the accuracy misleads on its examples.
    ignored: a label that the accuracy leaves out.
    is_yes_or_no: whether the accuracy is the default one of a binary loss.
    """
    by_client = experiment is not None and bool(experiment.evaluation.by_client)
    stops_by_accuracy = experiment is not None and experiment.experiment.target_accuracy is not None
    names: list[str] = []
    metrics = {"loss": 0.0} | metrics
    for name, value in metrics.items():
        size = int(np.prod(np.shape(value)))
        names += [name] if np.ndim(value) == 0 else [f"{name}_{i}" for i in range(size)]
    limit = MAX_METRICS - _BY_CLIENT * by_client
    if len(names) > limit:
        raise UserError(
            f"there are {len(names)} metrics, including the loss, but at most {limit} can be sent. "
            "If a metric returns one value for each class, give it average='macro'. Or export the "
            "model, and measure it yourself."
        )
    for name in names:
        if len(name) > 64:
            raise UserError(
                f"the name of the metric {name} has more than 64 characters. Give the metric a "
                "shorter name with name=…"
            )
    reported = named_accuracy(dict.fromkeys(names, 0.0))
    if stops_by_accuracy and "accuracy" not in reported:
        raise UserError(
            "experiment.target_accuracy would never stop the run, because the task has no "
            f"accuracy metric (it has {', '.join(names) or 'none'}). Add 'accuracy' to metrics, "
            "or stop the run with experiment.patience, versions or max_minutes."
        )
    if experiment is None:
        return
    if best_by := experiment.experiment.best_by:
        _check_best_by(Criterion.of(best_by).name, [*reported])
    elif task is not None and "accuracy" in reported and experiment.evaluation.every_updates:
        if is_yes_or_no and _has_fractions(task):
            # The accuracy stays: all sites, and a run that continues, need the same metrics.
            log.info(
                "some targets lie between 0 and 1, but the default accuracy is for yes-or-no "
                "labels. It chooses the best version, and patience follows it. To let the loss "
                "decide, remove the accuracy with metrics=[] in the task"
            )
        else:
            _log_imbalance(task, ignored, "balanced_accuracy" in reported)


def _check_best_by(name: str, names: list[str]) -> None:
    if name in names or VALIDATION + name in names:
        return
    add = f"Add {name!r} to the task's metrics, or choose" if name in NAMED else "Choose"
    raise UserError(
        f"experiment.best_by: the task has no metric {name}. {add} one of these: {', '.join(names)}"
    )


def _has_fractions(task: Task) -> bool:
    """Returns whether the examples that decide have targets such as ratings or smoothed labels."""
    part = task.decided_on[0] if task.decided_on else "test"
    targets = map(np.asarray, leaves(examples_of(task, part).y))
    return any(y.dtype.kind == "f" and ((y > 0) & (y < 1)).any() for y in targets)


def _log_imbalance(task: Task, ignored: int, has_balanced: bool) -> None:
    """Say if a model that always predicts one class has a high accuracy."""
    labels = labels_of(examples_of(task, "test").y)
    if labels is None or labels.dtype.kind not in "iubf":
        return
    labels = labels[labels != ignored]
    if len(labels) < _ENOUGH:
        return
    counts = np.sort(np.unique(labels, return_counts=True)[1])
    share = counts[-1] / len(labels)
    if len(counts) > 1 and share > 0.5 and counts[-1] >= _DOMINATES * counts[-2]:
        add = "" if has_balanced else "add 'balanced_accuracy' to the task's metrics, and "
        log.info(
            f"one class has {share:.0%} of the test examples, so a model that always predicts it "
            "has a high accuracy. The accuracy chooses the best version. To count all classes "
            f"equally, {add}set experiment.best_by = 'balanced_accuracy'"
        )
