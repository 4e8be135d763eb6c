"""Before a run, tries the first weights and the evaluation of an ``ArrayTask``."""

import logging
from collections.abc import Collection

from fluffle.base.signatures import signature_of
from fluffle.schemas import Experiment, UserError
from fluffle.schemas.messages import VALIDATION
from fluffle.schemas.tables import task_and_partition
from fluffle.schemas.tensors import copy_tensors, spec
from fluffle.worker.checks.metrics import check_metrics
from fluffle.worker.engines.arrays.test_data_check import check_parts
from fluffle.worker.engines.arrays.trainer import (
    NO_STRAGGLERS,
    accepted_arguments,
    begin_run,
    evaluated,
    first_weights,
)
from fluffle.worker.tasks.array_task import ArrayTask
from fluffle.worker.tasks.named_arrays import own_arrays
from fluffle.worker.tasks.registry import users_code
from fluffle.worker.tasks.usable_client import first_usable_client
from fluffle.worker.training.message_size import check_message_size

_log = logging.getLogger(__name__)

#: The arguments of an ArrayTask's ``train``.
_GIVEN = ("weights", "client", "rng", "state")


def check(task: ArrayTask, experiment: Experiment) -> None:
    """Check that the task can run as the experiment says."""
    if experiment.evaluation.by_client:
        raise UserError(
            "evaluation.by_client: an ArrayTask cannot measure each client during the run. Remove "
            "this key. If the task has test_owners() and its evaluate() takes test_indices, a run "
            "with the partition natural measures each client at its end."
        )
    if experiment.evaluation.examples is not None:
        raise UserError(
            "evaluation.examples: evaluate() of an ArrayTask chooses its examples itself. Remove "
            "this key."
        )
    if experiment.task.validation not in (None, 0, task_and_partition.VALIDATION):
        raise UserError(
            "task.validation does not work with an ArrayTask: hold out examples in your task, and "
            f"return {VALIDATION}accuracy from evaluate()."
        )
    devices = experiment.devices
    if devices is not None and devices.effective("stragglers"):
        raise UserError(f"{NO_STRAGGLERS}: set devices.stragglers = 0")
    signature = signature_of(task.train)
    try:
        signature.bind(
            *_GIVEN, **accepted_arguments(task.train, version=0, extras={}, steps=None, epochs=1)
        )
    except TypeError:
        raise UserError(
            f"{type(task).__name__}.train{signature} must take ({', '.join(_GIVEN)})"
        ) from None
    shared = begin_run(task, experiment.training)
    seed = experiment.experiment.seed
    weights = first_weights(task, seed)
    check_message_size(spec(weights))
    own = own_arrays(weights)
    _warn_about_unknown_statistics(task, own)
    wants = accepted_arguments(task.evaluate, version=0, state_of=lambda client: {})
    metrics = evaluated(task, shared, copy_tensors(own), wants, lambda: seed)
    if metrics and all(name.startswith(VALIDATION) for name in metrics):
        raise UserError(
            "evaluate() returns only metrics of validation examples, such as "
            f"{sorted(metrics)[0]!r}. For the last version of a run, return metrics of test "
            "examples, too. If there is only one set of examples, remove "
            f"{VALIDATION!r} from the metrics' names"
        )
    check_metrics(dict(metrics), experiment)
    if type(task).dataset is not ArrayTask.dataset and experiment.task.clients:
        with users_code(task):
            first_usable_client(task.clients, task.client_indices)
        check_parts(task, shared.warn)


def _warn_about_unknown_statistics(task: ArrayTask, arrays: Collection[str]) -> None:
    named = task.running_statistics
    for name in [named] if isinstance(named, str) else named:
        if name not in arrays:
            _log.warning("running_statistics has %r, but weights() has no array of this name", name)
