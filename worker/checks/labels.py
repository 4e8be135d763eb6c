"""Checks before a run whether the examples fit the model and its loss.

Keras reports many mistakes in examples late or in unclear words, and some mistakes not at all.
"""

from __future__ import annotations

import math
import re
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from fluffle.base.errors import printable
from fluffle.schemas import UserError
from fluffle.worker.checks.missing_values import describe_example, pieces
from fluffle.worker.data.data_frames import column_names, columns_of_words
from fluffle.worker.data.nested_arrays import Examples, check_sized, named_leaves
from fluffle.worker.keras_internals import loss_argument
from fluffle.worker.tasks.keras.losses import loss_of
from fluffle.worker.tasks.keras.outputs import (
    Output,
    arrays_by_input,
    layer_of,
    outputs_with_targets,
)
from fluffle.worker.tasks.keras.sample_weights import check_weighted_classes
from fluffle.worker.tasks.task import Task, examples_of
from fluffle.worker.type_aliases import LossOrMetric

if TYPE_CHECKING:
    import keras


#: Names of losses that compare each output with a number.
_OF_NUMBERS = re.compile(r"mean_|m[as]p?e$|msle$|huber|log_?cosh|poisson")
#: The largest rounding error of a target that was scaled to the range 0 to 1.
_ROUNDED = 1e-6


def check_arrays(part: str, examples: Examples) -> None:
    """Check that all arrays have the same number of examples, and at least one example. Also check
    that the labels are not words, and that no data frame mixes words and numbers.
    """
    check_sized(examples.x, examples.y, f"{part}()")
    counts = {}
    for name, array in (*named_leaves(examples.x, "x"), *named_leaves(examples.y, "y")):
        counts[name] = len(array)
    first, *_ = counts.values()
    for name, count in counts.items():
        if count != first:
            raise UserError(f"{part}(): {first} examples in x, but {count} in {name}")
    if not first:
        raise UserError(f"{part}() returned no examples")
    for name, array in named_leaves(examples.x, "x"):
        words = columns_of_words(array)
        if 0 < len(words) < len(column_names(array)):  # a model may look up a frame of only words
            raise UserError(
                f"{part}(): {name} has columns of words beside numbers. Read the data frame with "
                f"fl.read_frame(frame, target=…, categories={printable(repr(words), 300)})."
            )
    for name, array in named_leaves(examples.y, "y"):
        labels = np.asarray(array[:1]).reshape(-1)
        if len(labels) and isinstance(labels[0], str | bytes):
            said = printable(str(labels[0]), 40)
            raise UserError(
                f"{part}(): {name} is text ('{said}'), but a loss needs numbers. Give the "
                "classes the same numbers at every client, from 0 on, for example with "
                "np.searchsorted(['cat', 'cow', 'dog'], labels)."
            )


def check_last_layer(model: keras.Model) -> None:
    """Check that each last layer can give different outputs."""
    import keras

    for tensor in getattr(model, "outputs", None) or ():
        layer = layer_of(tensor)
        is_softmax = getattr(layer, "activation", None) is keras.activations.softmax
        if isinstance(layer, keras.layers.Softmax):
            is_softmax = layer.axis in (-1, len(tensor.shape) - 1)
        if is_softmax and tensor.shape[-1] == 1:
            raise UserError(
                f"the last layer, {layer.name}, has one output with a softmax, which is always 1. "
                "For two classes, set activation='sigmoid' and loss = \"binary_crossentropy\", or "
                "give the layer one output for each class."
            )


def _check_tokens(task: Task, part: str, examples: Examples, model: keras.Model) -> None:
    """Check that the inputs of each Embedding layer are numbers that the layer accepts.

    If an Embedding layer gets a number outside its range, TensorFlow reports the error late, and on
    a GPU not at all. On JAX, the loss becomes NaN instead.
    """
    import keras

    inputs: Any = getattr(model, "inputs", None) or ()
    if type(task).preprocess is not Task.preprocess:
        return
    for tensor, array in zip(inputs, arrays_by_input(model, examples.x), strict=False):
        layers = (one for one in model.layers if isinstance(one, keras.layers.Embedding))
        layer: Any = next((one for one in layers if one.input is tensor), None)
        for start, tokens in pieces(array) if layer else ():
            wrong = np.argwhere(~((tokens >= 0) & (tokens < layer.input_dim)))
            if len(wrong):
                place = int(wrong[0][0])
                token = tokens[tuple(wrong[0])]
                found = describe_example(task, part, start + place, f"the number {token}")
                raise UserError(
                    f"{found}, but the layer {layer.name} takes numbers from 0 to "
                    f"{layer.input_dim - 1}. Set its input_dim to the largest number in the "
                    "examples plus 1."
                )


def check_examples(task: Task, part: str, model: keras.Model) -> None:
    """Check that each input accepts its examples, and the loss of each output its labels."""
    check_arrays(part, examples_of(task, part))
    _check_tokens(task, part, examples_of(task, part), model)
    for output in outputs_with_targets(task, model, loss_of(task, model), part):
        if output.shape and isinstance(output.shape[-1], int) and output.y.dtype.kind in "iuf":
            try:
                _check_output(task, part, output)
            except UserError as error:
                raise UserError(output.prefix + str(error)) from None


def _check_output(task: Task, part: str, output: Output) -> None:
    loss, shape, y, classes = output.loss, output.shape, output.y, output.shape[-1]
    kind = keras_function_name(loss)
    if part == "dataset":
        check_weighted_classes(task, y, classes)
    if kind.startswith(("binary_", "categorical_")) or is_regression_loss(kind):
        _check_like_training(task, part, y)
    if kind.startswith("binary_"):
        _check_binary(task, part, y, kind)
    elif kind.startswith("categorical_"):
        is_one = y.ndim < len(shape) or y.shape[-1] == 1
        if classes > 1 and is_one and not (y % 1).any():
            raise UserError(
                f"{part}(): y has class numbers, but the loss takes one-hot labels. Set loss = "
                '"sparse_categorical_crossentropy".'
            )
    elif kind == "sparse_categorical_crossentropy" and loss_argument(loss, "ignore_class") is None:
        if y.ndim == len(shape) and y.shape[-1] == classes > 1:
            raise UserError(
                f"{part}(): y is one-hot, but the loss takes class numbers. Set loss = "
                '"categorical_crossentropy".'
            )
        if len(wrong := np.argwhere(~((y >= 0) & (y < classes) & (y % 1 == 0)))):
            rule = f"{classes} outputs, so labels must be 0 to {classes - 1}"
            rule = rule if classes > 1 else "one output, and the loss takes class numbers"
            raise UserError(
                f"{_label(task, part, y, wrong[0])}, but the model has {rule}."
                f"{shift_advice(y, classes)} {_remedy(y, classes)}"
            )
    elif is_regression_loss(kind) and y.ndim in (len(shape) - 1, len(shape)):
        numbers = y.shape[-1] if y.ndim == len(shape) else 1
        _check_size(part, y, numbers, classes)


def _check_like_training(task: Task, part: str, y: NDArray[Any]) -> None:
    """If only the held-out examples have labels, the model and its loss are not at fault."""
    training = task._read.get("dataset")
    if part == "dataset" or training is None or not isinstance(training.y, np.ndarray):
        return
    size = math.prod(training.y.shape[1:])
    if math.prod(y.shape[1:]) != 1 or size == 1:
        return
    remedy = "Give all parts the same kind of targets."
    if training.y.shape == getattr(training.x, "shape", None):
        remedy = (
            "To measure the reconstruction, pass (x, x) here too. To measure how well the errors "
            "find labelled anomalies, see docs/metrics.md#anomaly-detection."
        )
    raise UserError(
        f"{part}(): each example has one label, but the training examples have targets of size "
        f"{size}. {remedy}"
    )


def _check_binary(task: Task, part: str, y: NDArray[Any], kind: str) -> None:
    is_wrong = (y < -_ROUNDED) | (y > 1 + _ROUNDED)
    if part != "dataset":  # scaling as in training may give fractions outside 0 to 1
        is_wrong &= y % 1 == 0
    if len(wrong := np.argwhere(is_wrong)):
        raise UserError(
            f"{_label(task, part, y, wrong[0])}, but {kind} takes labels from 0 to 1."
            f"{shift_advice(y, 2)} If there are more than two classes, give the last layer one "
            "output for each class and activation='softmax', and set loss = "
            '"sparse_categorical_crossentropy".'
        )


def shift_advice(y: NDArray[Any], classes: int) -> str:
    """Returns a sentence to append if the classes seem to be numbered from 1, otherwise ""."""
    is_shifted = y.min() == 1 < classes == y.max() and not (y % 1).any()
    return f" The labels are 1 to {classes}: subtract 1." if is_shifted else ""


def _check_size(part: str, y: NDArray[Any], numbers: int, outputs: int) -> None:
    if numbers != outputs:  # Keras would compare each output with each number
        remedy = f"Give the layer units={numbers}"
        if numbers == 1 and not (y % 1).any():
            remedy += ', or set loss = "sparse_categorical_crossentropy" if y has class numbers.'
        raise UserError(
            f"{part}(): each example has a target of size {numbers}, but the last layer has an "
            f"output of size {outputs}. {remedy}"
        )


def _remedy(y: NDArray[Any], classes: int) -> str:
    """Returns advice for labels that ``sparse_categorical_crossentropy`` does not accept."""
    if y.dtype.kind == "f" and (y % 1 != 0).any():
        return 'To learn numbers instead of classes, set loss = "mean_squared_error".'
    if classes == 1 and np.isin(y, (0, 1)).all():
        return 'If the last layer has a sigmoid, set loss = "binary_crossentropy".'
    return "Number the classes from 0, or give the last layer one output for each class."


def is_regression_loss(kind: str) -> bool:
    """Returns whether the loss with this name compares each output with a number."""
    return _OF_NUMBERS.match(kind) is not None


def keras_function_name(loss: LossOrMetric) -> str:
    """Returns the name of the Keras function for a loss or a metric, such as
    ``binary_crossentropy``. ``loss`` is a name, a function or an object.

    Returns "" for a user's own loss, because its name does not say which examples it takes.
    """
    if not isinstance(loss, str) and getattr(loss, "__module__", "").partition(".")[0] != "keras":
        return ""
    name = loss if isinstance(loss, str) else getattr(loss, "__name__", type(loss).__name__)
    return re.sub(r"(?<=[a-z])(?=[A-Z])", "_", name).lower()


def _label(task: Task, part: str, y: NDArray[Any], place: NDArray[Any]) -> str:
    return describe_example(task, part, int(place[0]), f"the label {y[tuple(place)]}")
