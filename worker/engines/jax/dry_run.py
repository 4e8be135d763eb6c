"""Tries a task on JAX: checks its examples, and traces its training."""

import logging
from collections.abc import Callable
from contextlib import suppress

import jax
import keras

from fluffle.schemas import Experiment
from fluffle.schemas.tables.algorithms import may_read_extras
from fluffle.worker.checks.data_warnings import warn_about_data
from fluffle.worker.checks.labels import check_examples, check_last_layer
from fluffle.worker.checks.logger import log
from fluffle.worker.checks.metrics import check_metrics
from fluffle.worker.checks.missing_values import check_numbers
from fluffle.worker.checks.other_weights import check_inside
from fluffle.worker.data.nested_arrays import targets_or_none
from fluffle.worker.engines.jax.trainer import JaxTrainer
from fluffle.worker.engines.keras_targets import check_needs_no_targets
from fluffle.worker.engines.keras_warnings import warn_about_model
from fluffle.worker.tasks.keras.losses import (
    compile_model,
    has_default_binary_accuracy,
    metrics_over_all,
)
from fluffle.worker.tasks.keras.outputs import first_batch
from fluffle.worker.tasks.registry import users_code
from fluffle.worker.tasks.task import Task, examples_of, with_validation
from fluffle.worker.training.keras.building import new_model
from fluffle.worker.training.keras.dataset_metrics import try_metrics
from fluffle.worker.training.keras.variables import variables_read
from fluffle.worker.type_aliases import Tensor


def check(task: Task, experiment: Experiment, trainer: JaxTrainer) -> None:
    """Try a task on the JAX engine. Raises: UserError; errors of the task."""
    model = new_model(task)
    over_all = metrics_over_all(task, model)
    is_yes_or_no = has_default_binary_accuracy(task, model)  # before Fluffle compiles the model
    warn_about_model(task, model, experiment)
    check_last_layer(model)
    compile_model(task, model, "sgd")
    for part in with_validation(task, ("dataset", "test")):
        check_examples(task, part, model)
        if targets_or_none(examples_of(task, part).y) is None:
            check_needs_no_targets(task, part, model)
            continue
        with users_code(task):
            check_numbers(task, model, part, _loss_and_gradients)
    with users_code(task):
        _check_inside(task, model)
        if log.isEnabledFor(logging.WARNING):  # a sweep warns only once
            warn_about_data(task, model)
        tried = try_metrics(task, model, over_all)
    needs_extras = may_read_extras(experiment.aggregation.strategy, experiment.training)
    if experiment.task.clients and not needs_extras:  # a trace would lack them
        check_metrics(trainer.trace() | tried, experiment, task, is_yes_or_no=is_yes_or_no)


def _check_inside(task: Task, model: keras.Model) -> None:
    own = {*map(id, model.variables)}
    with suppress(Exception), variables_read() as read:  # the trace shows any error
        x, y = first_batch(task, model, "dataset")
        model.compute_loss(x, y, model(task.preprocess(x), training=True))
    check_inside(v.path for v in read if v.trainable and id(v) not in own)


def _loss_and_gradients(
    loss_of: Callable[[list[Tensor]], Tensor], weights: list[Tensor]
) -> list[Tensor]:
    loss, gradients = jax.value_and_grad(loss_of)(weights)
    return [loss, *gradients]
