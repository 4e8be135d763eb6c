"""Measures a Keras model's metrics over all examples, and tries its metrics of a batch."""

import logging
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from operator import itemgetter
from types import FunctionType
from typing import Any, NamedTuple

import keras
import numpy as np

from fluffle.schemas import UserError
from fluffle.schemas.tensors import Array
from fluffle.worker.checks.batch_means import examples_to_try, warn_about_batch_means
from fluffle.worker.checks.logger import log
from fluffle.worker.data.nested_arrays import count_examples, is_structured, map_structure
from fluffle.worker.keras_internals import loss_argument, mask_of
from fluffle.worker.metrics.accumulator import NUMPY, MetricAccumulator, naming_examples
from fluffle.worker.metrics.predictions import Predictions, class_predictions, label_predictions
from fluffle.worker.tasks.keras.clone import fixed_batch_size
from fluffle.worker.tasks.keras.losses import (
    is_binary,
    is_crossentropy,
    keras_reported_metrics,
    loss_of,
    metrics_of,
)
from fluffle.worker.tasks.keras.outputs import last_layer
from fluffle.worker.tasks.per_client_metrics import Indices
from fluffle.worker.tasks.task import Task, examples_of, positive_of
from fluffle.worker.training.model_trainer import batches_of
from fluffle.worker.training.progress import Steps, count_steps
from fluffle.worker.type_aliases import LossOrMetric, Nested, Tensor


class Predicted(NamedTuple):
    """A model's outputs for a batch."""

    outputs: Nested
    #: Which steps of a sequence are no padding; None if the model has no mask.
    mask: Tensor | None


def outputs_of(task: Task, model: keras.Model, x: Nested) -> Predicted:
    """Call the model as an evaluation does. This function can be compiled."""
    outputs = model(task.preprocess(x), training=False)
    return Predicted(outputs, None if is_structured(outputs) else mask_of(outputs))


def measure_over_all(
    metrics: Mapping[str, Any],
    task: Task,
    model: keras.Model,
    part: str,
    batches: Iterable[Indices],
    predict: Callable[[Nested], Predicted],
) -> dict[str, float]:
    """Returns these metrics over all examples of the batches.

    predict: returns the outputs for inputs that are NumPy arrays.
    """
    loss = loss_of(task, model)
    # If targets are no classes, such as soft labels, Keras's own metric of this name stays.
    compiled = [name for name in keras_reported_metrics(task, model) if metrics.get(name) == name]
    positive = positive_of(task)
    spare = {name: MetricAccumulator({name: name}, NUMPY, positive) for name in compiled}
    needed = MetricAccumulator(
        {name: one for name, one in metrics.items() if name not in spare}, NUMPY, positive
    )
    examples = [map_structure(np.asarray, half) for half in examples_of(task, part)]
    with count_steps(Steps()) as steps:
        for indices in steps.of(batches):
            x, y = (map_structure(itemgetter(indices), half) for half in examples)
            outputs, mask = predict(x)
            outputs = map_structure(_array, outputs)
            batch = outputs, y, len(indices), partial(_predictions, model, loss, outputs, y, mask)
            needed.add(*batch)
            for name in [*spare]:
                try:
                    spare[name].add(*batch)
                except UserError:
                    del spare[name]
    return {name: tally.values()[name] for name, tally in spare.items()} | needed.values()


def try_metrics(task: Task, model: keras.Model, over_all: Mapping[str, Any]) -> dict[str, float]:
    """Try the task's metrics on a few test examples. Warns of functions of a batch that are no
    mean, and returns the values of the metrics in ``over_all``.
    """
    warns = log.isEnabledFor(logging.WARNING)  # a sweep warns only once
    functions = _own_functions(metrics_of(task, model)) if warns else {}
    if not (functions or over_all):
        return {}
    indices = examples_to_try(task)
    if whole := fixed_batch_size(model):
        indices = np.resize(indices, whole)

    def predict(x: Nested) -> Predicted:
        return outputs_of(task, model, map_structure(keras.ops.convert_to_tensor, x))

    examples = examples_of(task, "test")
    x, y = (map_structure(lambda array: np.asarray(array)[indices], half) for half in examples)
    if functions and not is_structured(y) and not is_structured(outputs := predict(x).outputs):
        of_batch = {name: partial(_as_in_keras, one) for name, one in functions.items()}
        warn_about_batch_means(of_batch, _array(outputs), y)
    measure = partial(measure_over_all, over_all, task, model, "test", predict=predict)
    with suppress(UserError):  # a metric may need classes that these examples lack
        return measure([indices])
    every = np.arange(count_examples(examples.y), dtype=np.int32)
    with naming_examples("test():"):
        return measure(batches_of(every, whole) or [indices])


def _own_functions(metrics: Any) -> Mapping[str, LossOrMetric]:
    functions = [one for one in keras.tree.flatten(metrics) if isinstance(one, FunctionType)]
    return {one.__name__: one for one in functions if not one.__module__.startswith("keras.")}


def _as_in_keras(function: LossOrMetric, outputs: Array, y: Array) -> float:
    """Returns what Keras reports for one batch."""
    return float(keras.metrics.MeanMetricWrapper(function)(y, outputs))


def _array(tensor: Tensor) -> Array:
    array = np.asarray(tensor)
    return array.astype(np.float32) if array.dtype.name in ("bfloat16", "float16") else array


def _are_logits(model: keras.Model, loss: LossOrMetric) -> bool | None:
    """Returns None if neither the loss nor the last layer shows what the outputs are."""
    if loss_argument(loss, "from_logits"):
        return True
    activation = getattr(last_layer(model), "activation", None)
    return False if is_crossentropy(loss) or activation is keras.activations.sigmoid else None


def _predictions(
    model: keras.Model, loss: LossOrMetric, outputs: Nested, y: Nested, mask: Any
) -> Predictions:
    if is_structured(outputs) or is_structured(y):
        raise UserError("it needs a model with one output")
    if mask is not None and y.shape[: mask.ndim] == outputs.shape[: mask.ndim] == tuple(mask.shape):
        outputs, y = outputs[np.asarray(mask)], y[np.asarray(mask)]
    settings = loss.get_config() if isinstance(loss, keras.losses.Loss) else {}
    are_logits = _are_logits(model, loss)
    if is_binary(loss) or outputs.ndim < 2 or outputs.shape[-1] == 1:
        return label_predictions(outputs, y, are_logits)
    if y.shape == outputs.shape and not np.allclose(y.sum(axis=-1), 1, atol=0.01):
        return label_predictions(outputs, y, are_logits)
    axis = settings.get("axis", -1)
    return class_predictions(outputs, y, are_logits, axis, settings.get("ignore_class"))
