"""Warns before a run if the examples are probably not what the user means, although a model can be
trained on them. For example, a class occurs only in the test examples.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from fluffle.worker.checks.labels import is_regression_loss, keras_function_name
from fluffle.worker.checks.logger import log
from fluffle.worker.data.alignment import description_of
from fluffle.worker.data.column_warnings import is_code_of, missing_value_codes, numbers_rows
from fluffle.worker.data.nested_arrays import are_continuous, is_structured, labels_of
from fluffle.worker.data.precision import EXACT_IN_FLOAT32
from fluffle.worker.keras_internals import function_of, loss_argument, metrics_of_output
from fluffle.worker.tasks.keras.clone import fixed_batch_size
from fluffle.worker.tasks.keras.losses import loss_of
from fluffle.worker.tasks.keras.outputs import Output, first_batch, outputs_with_targets
from fluffle.worker.tasks.keras.sample_weights import weights_of
from fluffle.worker.tasks.task import StreamedTask, Task, examples_of
from fluffle.worker.type_aliases import Nested

if TYPE_CHECKING:
    import keras

#: With fewer examples, a column may equal the target by chance.
_MIN_ROWS = 20
#: The number of examples for which the model's outputs are looked at.
_TRIED = 32
#: The largest rounding error of a probability, and of a target that was scaled.
_ROUNDED = 0.01
_ROUNDED_TARGET = 1e-6
#: Activations whose outputs are probabilities.
_PROBABILITIES = ("softmax", "sigmoid", "hard_sigmoid", "sparsemax")
#: The outputs that activations can give.
_REACHED = {
    **dict.fromkeys(("sigmoid", "hard_sigmoid", "softmax"), (0, 1)),
    **dict.fromkeys(("tanh", "softsign"), (-1, 1)),
    **dict.fromkeys(("relu", "softplus", "exponential"), (0, np.inf)),
}


@contextmanager
def _harmless() -> Iterator[None]:
    try:
        yield
    except Exception:  # the task can be trained, so no error here may end the run
        log.debug("looking for doubts about the examples failed", exc_info=True)


@_harmless()
def warn_about_data(task: Task, model: keras.Model, has_test: bool = True) -> None:
    """Log a warning for each doubt. has_test: False at a site that has only training examples."""
    outputs = partial(outputs_with_targets, task, model, loss_of(task, model))
    trained = outputs("dataset")
    of_classes = [one for one in trained if keras_function_name(one.loss).endswith("entropy")]
    for output in of_classes:
        _inspect_probabilities(task, model, output)
    if isinstance(task, StreamedTask):
        return
    of_training = examples_of(task, "dataset")
    weights = weights_of(task, of_training)
    if weights is not None and not weights.any():
        log.warning("all examples of dataset() have the weight 0, so there is nothing to learn")
    x, y = map(_numbers_of, of_training)
    _inspect_columns(task, x, y)
    for output in trained:
        _inspect_targets(task, output)
    of_test = {one.place: one.y for one in outputs("test")} if has_test else {}
    for output in of_classes:
        _inspect_metrics(model, output)
        _compare_classes(output.y, of_test.get(output.place, output.y))
    if x is not None:
        _inspect_digits(task, x, _dtype_in_model(task, model, x))
        count = fixed_batch_size(model) or _TRIED
        _inspect_preprocess(task, x[:: max(1, len(x) // count)][:count])


@_harmless()
def warn_without_model(task: Task, has_test: bool, of_classes: bool, rounds: bool = False) -> None:
    """Like ``warn_about_data``, for a task without a Keras model.

    of_classes: whether the targets are classes. rounds: whether the model gets float32 for float64.
    """
    x, y = map(_numbers_of, examples_of(task, "dataset"))
    test_y = _numbers_of(examples_of(task, "test").y) if has_test else None
    _inspect_columns(task, x, y)
    if rounds and x is not None and x.dtype.kind == "f":
        _inspect_digits(task, x, "float32")
    if of_classes and y is not None and test_y is not None:
        _compare_classes(y, test_y)


def _numbers_of(part: Nested) -> NDArray[Any] | None:
    """Returns these inputs or targets if they are one array of numbers, otherwise None."""
    if part is None or is_structured(part):
        return None
    array = np.asarray(part)
    return array if array.dtype.kind in "biuf" and array.size else None


def _inspect_columns(task: Task, x: NDArray[Any] | None, y: NDArray[Any] | None) -> None:
    """Warn of the columns of a data frame of which a reader would have warned."""
    about = description_of(examples_of(task, "dataset"))
    is_of_reader = about.units is not None
    if is_of_reader or x is None or x.shape[1:] != (len(about.columns),):
        return
    may_copy = y is not None and len(y) >= _MIN_ROWS and y.size < x.size  # unlike an autoencoder
    targets = y.reshape(len(y), -1).T if y is not None and may_copy else ()
    owners = task.owners()
    for name, column in zip(about.columns, x.T.astype(np.float64), strict=True):
        start = f"dataset(): the column {name!r} of x"
        codes, rows = missing_value_codes(column)
        if any(is_code_of(column, target) for target in targets):
            log.warning(f"{start} has one value for each target. If it is a copy of y, drop it")
        elif numbers_rows(name, column, owners):
            log.warning(f"{start} seems to have row numbers. If it is no measurement, drop it")
        elif codes:
            log.warning(
                f"{start} has {' or '.join(codes)} in {rows:,} of its rows. If this means a "
                "missing value, fill these cells or drop the rows"
            )


def _dtype_in_model(task: Task, model: keras.Model, x: NDArray[Any]) -> str:
    import keras

    given = keras.ops.convert_to_tensor(x[:1])  # JAX has only 32 bits
    inputs = getattr(model, "inputs", None)
    if inputs and inputs[0].dtype == "float32" and task.preprocess(given) is given:
        return "float32"
    return str(keras.backend.standardize_dtype(given.dtype))


def _inspect_digits(task: Task, x: NDArray[Any], dtype: str) -> None:
    """Warn if the model cannot tell codes or times apart, because it gets them in this dtype."""
    if x.dtype == dtype or x.ndim > 2:
        return
    names = description_of(examples_of(task, "dataset")).columns
    for place, column in enumerate(x.reshape(len(x), -1).T):
        if np.abs(column).max() <= EXACT_IN_FLOAT32:
            continue
        values = np.unique(column)
        taken = values.astype(dtype)
        left = len(np.unique(taken) if "float" in dtype else values[taken == values])
        # Among many measurements, a few are always close enough to become one.
        if left < len(values) and (2 * len(values) <= len(x) or 2 * left <= len(values)):
            log.warning(
                f"dataset(): the model gets x as {dtype}, which keeps only {left:,} of the "
                f"{len(values):,} values in column {names[place] if names else place!r}. Number "
                "codes from 0, and subtract the first time from times"
            )
            return


def _inspect_targets(task: Task, output: Output) -> None:
    y, layer, kind = output.y, output.layer, keras_function_name(output.loss)
    is_same = len(y) > 1 and (y == y[0]).all()
    # Other sites may have other targets. A loss of numbers, or a user's own loss, may need no
    # targets. Then each example has the target 0.
    if task.clients and is_same and kind.endswith("crossentropy"):
        same = "all examples of dataset() have the same target, so there is nothing to learn"
        log.warning("%s%s", output.prefix, same)
        return
    name = getattr(getattr(layer, "activation", None), "__name__", "")
    least, most = _REACHED.get(name, (-np.inf, np.inf))
    is_one_hot = kind.startswith("categorical_") and y.ndim > 1
    if is_one_hot and (y.sum(axis=-1) > 1 + _ROUNDED).any():
        log.warning(
            f"dataset() has examples with several classes, but {kind} takes one class for each "
            "example. To learn each class on its own, give the last layer activation='sigmoid', "
            'and set loss = "binary_crossentropy"'
        )
    is_outside = y.min() < least - _ROUNDED_TARGET or y.max() > most + _ROUNDED_TARGET
    if is_regression_loss(kind) and is_outside:
        log.warning(
            f"the targets of dataset() are {y.min():g} to {y.max():g}, but the last layer, "
            f"{layer.name}, has activation='{name}', which gives only {least} to {most}. Remove "
            "the activation, or scale the targets"
        )


def _inspect_metrics(model: keras.Model, output: Output) -> None:
    """Warn if Keras would compute an accuracy wrongly, because this kind of accuracy does not fit
    the labels or the outputs.
    """
    y, shape, loss = output.y, output.shape, output.loss
    is_one = shape[-1] == 1
    is_of_logits = is_one and loss_argument(loss, "from_logits")
    has_numbers = y.ndim < len(shape) or y.shape[-1] == 1
    wrong = {"accuracy": "takes outputs that are classes"}
    if is_one:
        wrong["sparse_categorical_accuracy"] = "takes one output for each class"
    if not is_one and has_numbers:
        wrong["categorical_accuracy"] = "takes one-hot labels"
    if not is_one and keras_function_name(loss).startswith("categorical"):
        wrong["binary_accuracy"] = "takes one output"
    for metric in metrics_of_output(model, output.place):
        name = keras_function_name(function_of(metric))
        if why := wrong.get(name):
            log.warning(f"the metric {metric.name} {why}. Write 'accuracy' instead")
        elif name == "binary_accuracy" and is_of_logits and metric.get_config().get("threshold"):
            log.warning(
                f"the metric {metric.name} compares outputs with 0.5, but the outputs are logits. "
                "Write keras.metrics.BinaryAccuracy(threshold=0.0, name='accuracy')"
            )


def _compare_classes(y: NDArray[Any], of_test: NDArray[Any]) -> None:
    """Warn if a class occurs only in the test examples."""
    labels = labels_of(y)
    others = labels_of(of_test)
    if labels is None or others is None or are_continuous(labels) or are_continuous(others):
        return
    known, counts = np.unique(labels, return_counts=True)
    if counts.min() == 1:  # with such rare classes, as in texts, some are missing by chance
        return
    if len(new := np.setdiff1d(others, known)):
        log.warning(
            f"test() has examples with the label {new[0]}, but dataset() has none, so the model "
            "cannot learn this class"
        )


def _inspect_preprocess(task: Task, x: NDArray[Any]) -> None:
    """Warn if ``preprocess`` depends on the batch."""
    import keras

    given = task.preprocess(keras.ops.convert_to_tensor(x))
    if not hasattr(given, "shape"):  # preprocess() has made several inputs
        return
    taken = keras.ops.convert_to_numpy(given)
    alone = keras.ops.convert_to_numpy(task.preprocess(keras.ops.convert_to_tensor(x[:1])))
    if not np.allclose(alone, taken[:1], rtol=0.01, atol=1e-3, equal_nan=True):
        log.warning(
            "preprocess() returns different values for the same example in different batches, so "
            "the results depend on the batches. Use fixed numbers, and put random changes into "
            "layers"
        )


def _inspect_probabilities(task: Task, model: keras.Model, output: Output) -> None:
    """Warn if a cross-entropy gets logits for probabilities, or probabilities for logits."""
    import keras

    takes_logits = loss_argument(output.loss, "from_logits")
    given = getattr(output.layer, "activation", None)
    name = getattr(given, "__name__", "")
    if given is not None and given is getattr(keras.activations, name, None):
        are_probabilities = name in _PROBABILITIES
        has = "no activation" if name == "linear" else f"activation='{name}'"
        cause = f"the last layer, {output.layer.name}, has {has}"
    else:  # values from 0 to 1 may be logits by chance
        predicted = model(task.preprocess(first_batch(task, model, "dataset", _TRIED)[0]))
        values = keras.ops.convert_to_numpy(keras.tree.flatten(predicted)[output.place])
        are_probabilities = not (takes_logits or values.min() < 0 or values.max() > 1 + _ROUNDED)
        cause = f"{output.prefix}the model's outputs are {values.min():.3g} to {values.max():.3g}"
    if takes_logits and are_probabilities:
        remedy = "Remove the activation, or remove from_logits=True from the loss"
        log.warning(f"{cause}, but the loss takes logits. {remedy}")
    elif not (takes_logits or are_probabilities):
        last = "softmax" if output.shape[-1] != 1 else "sigmoid"
        remedy = f"Set activation='{last}' in the layer, or from_logits=True in the loss"
        log.warning(f"{cause}, but the loss takes probabilities. {remedy}")
