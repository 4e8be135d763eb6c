"""Checks whether an experiment may resume a run that was started with another file, and keeps the
defaults with which the run began.

In ``schemas``, keys that may differ have the mark ``MayChange``. If an experiment file does not set
a key, the key has a default. A new release may change this default. A resumed run keeps its old
defaults, and logs a line for each.
"""

import logging

from fluffle.aggregator.ledger.earlier import (
    aggregation_as_begun,
    dp_sgd_as_begun,
    log_device_paths,
)
from fluffle.aggregator.strategies.methods.balanced.earlier import without_retired
from fluffle.schemas import Experiment
from fluffle.schemas.table_base import MayChange
from fluffle.schemas.tables.columns import without_scales
from fluffle.schemas.tables.task_and_partition import VALIDATION, TaskTable
from fluffle.schemas.tables.training import USUAL_RATE, TrainingTable

_log = logging.getLogger(__name__)

#: Keys that may always change, because they do not affect how the model is trained. Examples are
#: keys that decide when the run stops, which sites may join, and which updates are rejected.
MAY_CHANGE = tuple(
    f"{name}.{key}"
    for name, table in Experiment.table_types().items()
    for key, field in table.model_fields.items()
    if any(isinstance(mark, MayChange) and mark.within is None for mark in field.metadata)
    and key != "deadline_s"  # it may change only among sites, and runs are compared by it
)


def difference_of(began: Experiment, given: Experiment) -> str | None:
    """Returns the first key that differs between two experiments although it must not change during
    a run. Returns None if there is no such key.
    """
    stored, wanted = (
        one.model_copy(update={"dp_sgd": one.planned_dp_sgd}).model_dump(mode="json")
        for one in map(without_retired, (began, given))
    )
    for name in wanted:
        before = stored.get(name) or {}
        now = wanted[name] or {}
        if before == now:
            continue
        if isinstance(before, list) or isinstance(now, list):  # [[update]]: steps in order
            return name
        fields = type(getattr(given, name) or getattr(began, name)).model_fields
        for key in {**before, **now}:
            values = before.get(key), now.get(key)
            marks = fields[key].metadata if key in fields else ()
            if values[0] != values[1] and not any(
                isinstance(mark, MayChange) and mark.allows(*values, given) for mark in marks
            ):
                return f"{name}.{key}"
    return None


def with_original_defaults(
    experiment: Experiment, stored: Experiment, is_earlier: bool = False
) -> Experiment:
    """Returns the experiment with the defaults that applied when its run began. A later release may
    have changed these defaults. ``stored``: the experiment in the run's ledger.
    ``is_earlier``: whether a release before 0.3.0 began the run.
    """
    task = experiment.task
    if task.is_absent and stored.task.name == TaskTable().name:
        _log.info(f"this run still has the task {stored.task.name}, as at its start")
        task = task.model_copy(update=stored.task.model_dump(include={"name", "clients"}))
    share = stored.task.validation
    # The default share depends on the keys that end a run, and the user may change these keys. But
    # if the share changed, the training data of every client would change, too.
    if (share or 0) != (task.validation or 0) and task.validation in (None, VALIDATION):
        part = f"{share:.0%} of the examples" if share else "no examples"
        _log.info(f"this run still uses {part} for validation, as at its start")
        task = task.model_copy(update={"validation": share})
    began_with = stored.task.columns or ()
    # An aggregator that has waited for the lead may have found other scales than the first one.
    if task.columns and without_scales(task.columns) == without_scales(began_with):
        if task.columns != began_with:
            _log.info("this run still scales its columns as at its start")
        task = task.with_columns(began_with)
    if task.encoding and stored.task.encoding:
        task = task.model_copy(update={"encoding": stored.task.encoding})
    table = aggregation_as_begun(experiment, stored, is_earlier)
    for key, value in table:
        if value != getattr(experiment.aggregation, key, type(table).model_fields[key].default):
            kept = "deltas" if value is None else value  # only ``averages`` can return to None
            _log.info(
                f"this run still uses aggregation.{key} = {kept!r}, the value with which it began"
            )
    training = training_as_begun(experiment, stored)
    if training != experiment.training:
        _log.info(f"this run still uses {training.optimizer} at the rate {training.rate}")
    log_device_paths(experiment, stored)
    experiment = experiment.model_copy(
        update={"task": task, "aggregation": table, "training": training}
    )
    private = dp_sgd_as_begun(experiment, stored)
    if private and private.trainings and private != experiment.planned_dp_sgd:
        _log.info(
            f"this run still uses dp_sgd.trainings = {private.trainings}, for which its noise was "
            "chosen"
        )
    return experiment.model_copy(update={"dp_sgd": private})


def training_as_begun(experiment: Experiment, stored: Experiment) -> TrainingTable:
    """Returns the experiment's ``[training]``. Up to 0.9.0, ``[dp_sgd]`` had no own defaults."""
    table, before = experiment.training, stored.training
    had_defaults = before.learning_rate == USUAL_RATE and before.optimizer in ("adam", "sgd")
    if table.learning_rate != "auto" or not had_defaults:
        return table
    return table.model_copy(update=before.model_dump(include={"optimizer", "learning_rate"}))
