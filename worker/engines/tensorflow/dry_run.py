"""Tries a task on TensorFlow, with one batch of two examples, the loss and the metrics."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from operator import itemgetter
from typing import TYPE_CHECKING, Any
from weakref import WeakSet

from fluffle.plugins import user_code
from fluffle.plugins.keras_2 import keras_2_hint
from fluffle.schemas import Experiment, Plan, UserError
from fluffle.worker.checks.data_warnings import warn_about_data
from fluffle.worker.checks.labels import check_examples, check_last_layer
from fluffle.worker.checks.logger import log
from fluffle.worker.checks.metrics import check_metrics
from fluffle.worker.checks.missing_values import check_numbers
from fluffle.worker.checks.other_weights import check_inside
from fluffle.worker.data.nested_arrays import (
    Examples,
    count_examples,
    map_structure,
    named_leaves,
    targets_or_none,
)
from fluffle.worker.engines.installed import check_installed
from fluffle.worker.engines.keras_warnings import warn_about_model
from fluffle.worker.tasks.error_text import quoted
from fluffle.worker.tasks.keras.clone import fixed_batch_size
from fluffle.worker.tasks.keras.losses import (
    compile_model,
    has_default_binary_accuracy,
    metrics_over_all,
)
from fluffle.worker.tasks.keras.sample_weights import broadcast_weights, weights_of
from fluffle.worker.tasks.registry import TASKS, users_code
from fluffle.worker.tasks.task import StreamedTask, Task, examples_of, with_validation
from fluffle.worker.type_aliases import Tensor

if TYPE_CHECKING:
    import keras


_BATCH = 2
#: Optimizers for which each parameter has its own key in [training].
_FUSED = ("sgd", "adam")

#: The tasks that need no further trial in this process.
tried_tasks: WeakSet[Task] = WeakSet()


def check(task: Task, experiment: Experiment) -> None:
    """Check that TensorFlow can train the task as the experiment says."""
    training = experiment.training
    if experiment.task.clients:
        check_installed()
    if training.optimizer_parameters is not None or training.optimizer.lower() not in _FUSED:
        from fluffle.worker.training.keras.optimizers import make_keras_optimizer

        make_keras_optimizer(training)
    if experiment.weights is not None or training.algorithm is not None:
        with users_code(task):
            _check_groups(task, experiment)
    if user_code.is_custom(experiment.task.name) or experiment.experiment.best_by:
        with users_code(task):
            try_out(task, experiment=experiment)
        tried_tasks.add(task)


def try_once(task: Task) -> None:
    """Try a task from a file before a worker trains it. Each process tries a task only once.

    Does nothing if ``check`` has tried the task, if the task comes with Fluffle, or if its
    examples are not in memory. Raises: UserError; errors of the task.
    """
    if type(task) in TASKS.values() or isinstance(task, StreamedTask) or task in tried_tasks:
        return
    from fluffle.worker.training.keras.building import seeded

    with seeded(task.seed):  # only one thread at a time may build a model
        if task not in tried_tasks:
            try_out(task, ("dataset",))
            tried_tasks.add(task)


def try_out(
    task: Task, parts: Sequence[str] = ("dataset", "test"), experiment: Experiment | None = None
) -> None:
    """Try the task's methods on a few examples. Raises: UserError if a method does not work.

    parts: which parts of the examples this process has. experiment: if it is known, the model
    and the metrics must fit it.
    """
    import tensorflow as tf

    from fluffle.worker.engines.keras_targets import check_needs_no_targets
    from fluffle.worker.engines.tensorflow.batches import tensor
    from fluffle.worker.engines.tensorflow.custom_train_step import NO_STREAM
    from fluffle.worker.engines.tensorflow.gradients import gradients_of
    from fluffle.worker.training.keras.building import new_model
    from fluffle.worker.training.keras.dataset_metrics import try_metrics
    from fluffle.worker.training.keras.micro_batches import check_losses, divisor_of
    from fluffle.worker.training.keras.variables import (
        check_model,
        non_trainable_of,
        overrides_method,
        parameters_of,
    )
    from fluffle.worker.training.keras.weight_groups import check_sent_size, select_weights

    model = new_model(task)
    over_all = metrics_over_all(task, model)
    is_yes_or_no = has_default_binary_accuracy(task, model)  # before Fluffle compiles the model
    if experiment is not None:
        travel = select_weights(experiment.weights, model)
        check_sent_size(model, travel, 2 if experiment.aggregation.strategy == "scaffold" else 1)
        warn_about_model(task, model, experiment)
    own_step = overrides_method(model, "train_step")
    own_test = overrides_method(model, "test_step")
    if isinstance(task, StreamedTask) and (own_step or own_test):
        raise UserError(NO_STREAM)
    if not own_step or not model.compiled:
        compile_model(task, model, "sgd")
    check_model(model)
    check_last_layer(model)
    non_trainable_of(model)  # raises an error if a weight cannot be sent
    parameters = [v.value for v in parameters_of(model)]
    for part in with_validation(task, parts):
        check_examples(task, part, model)
        if part == "validation":
            continue
        examples = examples_of(task, part)
        first = itemgetter(slice(fixed_batch_size(model) or _BATCH))
        x, y = (
            map_structure(partial(tensor, part=part), map_structure(first, one)) for one in examples
        )
        y = targets_or_none(y)
        if own_step and part == "dataset":
            _run_own_step(model, "train_step", task.preprocess(x), y)
            continue
        if own_test and part == "test":
            metrics = _run_own_step(model, "test_step", task.preprocess(x), y)
            check_metrics({**metrics, **try_metrics(task, model, over_all)}, experiment, task)
            return
        with _own_tape(model, own_step and model.loss is None) as tape:
            if y is None:
                check_needs_no_targets(task, part, model)
            predicted = _predicted(task, model, part, x)
            try:
                loss = model.compute_loss(x, y, predicted, training=part == "dataset")
                model.compute_metrics(x, y, predicted)
            except Exception as error:
                cause = error.__cause__ or error  # Keras may wrap the error in a longer error
                hint = keras_2_hint(str(cause))
                raise UserError(
                    f"{part}(): the loss or a metric fails. For one example, the model returns "
                    f"{_describe_example(predicted)} and y has {_describe_example(y)}: "
                    f"{quoted(cause)}{'.' if hint else ''}{hint}"
                ) from error
        if part == "dataset":
            if not own_test and tf.size(loss) > 1:
                raise UserError(
                    "the loss returns several numbers for a batch, but training needs one. Remove "
                    "its reduction='none', or let compute_loss() return the mean."
                )
            gradients_of(tape, loss, parameters)
            if experiment is not None and experiment.training.micro_batch_size:
                check_losses(model, fixed_batch_size(model))
                divisor_of(model, y, predicted, None)
            _check_weights(task, model, examples, (x, y, predicted))
        if y is not None:
            check_numbers(task, model, part, _loss_and_gradients)
    has_test = "test" in parts
    tried = try_metrics(task, model, over_all) if has_test else {}
    check_metrics(model.get_metrics_result() | tried, experiment, task, is_yes_or_no=is_yes_or_no)
    if not (own_step and own_test):  # such a model needs no call()
        _check_state(model, task.preprocess(x))
    # A sweep warns only once. Workers do not repeat what was said before the run.
    if log.isEnabledFor(logging.WARNING) and (has_test or not task.clients):
        warn_about_data(task, model, has_test)


@contextmanager
def _own_tape(model: keras.Model, is_doubtful: bool = False) -> Iterator[Any]:
    """Yields a tape. Raises: UserError if it has watched a variable that the model lacks.

    is_doubtful: whether an evaluation may fail because the model has only its own ``train_step``.
    """
    import tensorflow as tf

    try:
        with (tape := tf.GradientTape()):
            yield tape
    except UserError as error:
        if not is_doubtful:
            raise
        raise UserError(
            "the model has its own train_step(), but cannot be evaluated. Write a test_step(), "
            "or compile the model with a loss."
        ) from error
    finally:  # such a variable is also the likely cause of an error
        own = {id(v.value) for v in model.variables}
        check_inside(v.name for v in tape.watched_variables() if id(v) not in own)


def _check_groups(task: Task, experiment: Experiment) -> None:
    """Raises: UserError if ``[weights]`` does not fit the model, or if the algorithm has a phase
    for weights that do not exist.
    """
    from fluffle.worker.training.algorithms.registry import algorithm_of
    from fluffle.worker.training.keras.building import new_model
    from fluffle.worker.training.keras.variables import parameters_of
    from fluffle.worker.training.keras.weight_groups import select_weights
    from fluffle.worker.training.phases import stages_of

    plan = Plan.of(experiment, "delta", code=task.code_dir)
    epochs = plan.training.epochs
    phases = algorithm_of(plan).phases(epochs)
    if phases or plan.weights is not None:
        model = new_model(task)
        travel = select_weights(plan.weights, model)
        groups = None if travel is None else travel.groups
        stages_of(phases, epochs, groups, len(parameters_of(model)))


def _run_own_step(model: keras.Model, method: str, x: Any, y: Any) -> dict[str, Any]:
    """Returns the result of the model's own step for a batch."""
    import keras

    from fluffle.worker.training.keras.building import floats

    with _own_tape(model):
        metrics = getattr(model, method)(keras.utils.pack_x_y_sample_weight(x, y))
    if not isinstance(metrics, dict) or (method == "test_step" and not floats(metrics)):
        raise UserError(f"{method}() must return a dict of losses and metrics")
    return floats(metrics)


def _check_weights(
    task: Task, model: keras.Model, examples: Examples, batch: tuple[Any, Any, Any]
) -> None:
    """Check that the loss accepts a weight for each example."""
    weights = weights_of(task, examples)
    if weights is None:
        return
    x, y, predicted = batch
    try:
        of_batch = broadcast_weights(weights[: count_examples(predicted)], predicted)
        model.compute_loss(x, y, predicted, of_batch, training=True)
    except Exception as error:
        raise UserError(
            "dataset(): the examples have weights, but the loss cannot use them for outputs of the "
            f"form {_describe_example(predicted)}. Remove sample_weights() and class_weight, or "
            "write a loss that applies these weights itself."
        ) from error


def _predicted(task: Task, model: keras.Model, part: str, x: Any) -> Any:
    taken = task.preprocess(x)
    try:
        return model(taken, training=part == "dataset")
    except Exception as error:
        raise UserError(
            f"{part}(): the model does not accept {_describe_example(taken)} as an example: "
            f"{quoted(error)}"
        ) from error


def _check_state(model: keras.Model, x: Any) -> None:
    """Check that clients send the state of every layer."""
    import tensorflow as tf

    from fluffle.worker.training.keras.local_state import recurrent_states

    known = {id(v.value) for v in (*model.variables, *recurrent_states(model))}
    traced = tf.function(lambda: model(x, training=True), autograph=False)
    for variable in traced.get_concrete_function().graph.variables:
        if id(variable) not in known:
            raise UserError(
                f"a layer keeps {variable.name} in a variable that is not a weight, so clients "
                "would not send it. Create this variable with add_weight(…, trainable=False)."
            )


def _describe_example(part: Any) -> str:
    """Returns dtype and shape of one example."""
    if part is None:
        return "no values"
    shown = []
    for name, tensor in named_leaves(part, ""):
        shown.append(f"{name} {tensor.dtype.name}{list(tensor.shape[1:])}".lstrip())
    return ", ".join(shown)


def _loss_and_gradients(
    loss_of: Callable[[list[Tensor]], Tensor], weights: list[Tensor]
) -> list[Tensor]:
    import tensorflow as tf

    with tf.GradientTape() as tape:
        tape.watch(weights)
        loss = loss_of(weights)
    gradients = [gradient for gradient in tape.gradient(loss, weights) if gradient is not None]
    return [loss, *map(tf.convert_to_tensor, gradients)]
