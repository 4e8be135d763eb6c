"""Checks before a run whether a Keras model has a loss for examples without targets."""

import keras

from fluffle.schemas import UserError
from fluffle.worker.tasks.error_text import quoted
from fluffle.worker.tasks.keras.losses import loss_of, metrics_of, metrics_over_all
from fluffle.worker.tasks.keras.outputs import first_batch
from fluffle.worker.tasks.task import Task
from fluffle.worker.training.keras.variables import overrides_method


def check_needs_no_targets(task: Task, part: str, model: keras.Model) -> None:
    """Raises: UserError if Keras's own step would need targets for this part of the examples."""
    try:  # the call makes the layers add their losses
        model(task.preprocess(first_batch(task, model, part)[0]), training=part == "dataset")
    except Exception as error:
        raise UserError(
            f"{part}() has no targets, and the model does not accept its examples as inputs. If "
            "they contain the targets, pass (x, y) or batches of (x, y). A tf.data.Dataset needs "
            f"batch(): {quoted(error)}"
        ) from error
    penalties = sum(weight.regularizer is not None for weight in model.trainable_weights)
    adds_whole_loss = loss_of(task, model) is None and len(model.losses) > penalties
    if not (adds_whole_loss or overrides_method(model, "compute_loss")):
        raise UserError(
            f"{part}() has no targets, but the model's loss needs them. Pass (x, y) or batches of "
            "(x, y); for an autoencoder, (x, x). Without targets, the loss must come only from "
            "add_loss(), compute_loss(), or train_step() and test_step()."
        )
    functions = [one for one in metrics_over_all(task, model).values() if not isinstance(one, str)]
    if len(metrics_of(task, model)) > len(functions) and not overrides_method(
        model, "compute_metrics"
    ):
        raise UserError(
            f"{part}() has no targets, but the metrics need them. Remove the metrics, or give them "
            "their targets in the model's compute_metrics()."
        )
