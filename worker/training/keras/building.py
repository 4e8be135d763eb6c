"""Functions that build Keras models from a seed, and convert their metrics to numbers."""

import random
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from weakref import WeakKeyDictionary

import keras
import numpy as np

from fluffle.plugins.keras_2 import refuse_keras_2
from fluffle.schemas import UserError
from fluffle.worker.data.nested_arrays import map_structure
from fluffle.worker.keras_internals import keeping_keras_seed, name_counts
from fluffle.worker.tasks.error_text import quoted
from fluffle.worker.tasks.keras.losses import named_accuracy
from fluffle.worker.tasks.task import Task, examples_of, model_function
from fluffle.worker.type_aliases import Leaf

#: This lock is held while models are built or traced, because Keras's initialisers use seeds that
#: the whole process shares.
BUILDING = threading.RLock()
#: For each model of a task: the names that Keras has generated for it, and those that it would have
#: generated in a new process.
FIRST_NAMES: WeakKeyDictionary[keras.Model, dict[str, str]] = WeakKeyDictionary()


@contextmanager
def seeded(seed: int) -> Iterator[None]:
    """Inside this context, new Keras models get their initial weights from this seed.
    After the context, the random generators of Python and NumPy continue as if nothing had
    happened.
    """
    with BUILDING, keeping_keras_seed():
        python = random.getstate()
        numpy = np.random.get_state()
        keras.utils.set_random_seed(seed)
        try:
            yield
        finally:
            random.setstate(python)
            np.random.set_state(numpy)


def new_model(task: Task) -> keras.Model:
    """Returns a new model from the task's ``model()``. If the model has no weights yet, they are
    created for the task's examples, as in ``fit``.

    Raises: UserError if the model cannot get weights.
    """
    before = name_counts()
    model = task.model()
    if not isinstance(model, keras.Model):
        refuse_keras_2(model)
        kind = "nothing" if model is None else f"a {type(model).__name__}"
        raise UserError(f"{model_function(task)} returned {kind}. Return a keras.Model.")
    # If a model has no build() of its own, Keras's build() sets ``built``, but makes no weights.
    if not model.built or not all(layer.built for layer in model.layers):
        with BUILDING:
            _build(task, model)
    FIRST_NAMES[model] = {
        numbered(kind, number): numbered(kind, number - before.get(kind, 0))
        for kind, count in name_counts().items()
        for number in range(before.get(kind, 0), count)
    }
    return model


def numbered(kind: str, number: int) -> str:
    """Returns the name that Keras gives a layer, such as ``dense`` or ``dense_1``."""
    return f"{kind}_{number}" if number else kind


def seeded_model(task: Task, seed: int) -> keras.Model:
    """Like ``new_model``, with the initial weights of this seed."""
    with seeded(seed):
        return new_model(task)


def _build(task: Task, model: keras.Model) -> None:
    def symbol(batch: Leaf) -> keras.KerasTensor:
        dtype = keras.backend.standardize_dtype(batch.dtype)
        return keras.KerasTensor((None, *batch.shape[1:]), dtype)

    error: Exception | None = None
    for part in ("dataset", "test"):  # an evaluator may only have test examples
        try:
            first = map_structure(
                lambda array: keras.ops.array(array[:2]), examples_of(task, part).x
            )
            model(map_structure(symbol, task.preprocess(first)))
            break
        except Exception as failed:
            error = error or failed
    if model.built:
        return
    if isinstance(error, UserError):  # the examples are the cause, and not the model
        raise error
    raise UserError(
        "the model has no weights, and calling it on examples has failed. "
        "Begin the model with keras.Input(…), or call the model once yourself: "
        f"{quoted(error)}"
    ) from error


def floats(metrics: dict[str, Any]) -> dict[str, float]:
    """Returns an evaluation's results as numbers. If a result has several values, these values get
    the names NAME_0, NAME_1, … Results that are no numbers, such as texts, are left out.
    """
    found: dict[str, float] = {}
    for name, value in _flattened(metrics).items():
        try:
            values = np.asarray(value, np.float64)
        except TypeError, ValueError:  # Keras allows them in the results of a model's own step
            continue
        if values.ndim == 0:
            found[name] = float(values)
        else:
            found |= {f"{name}_{i}": float(v) for i, v in enumerate(values.reshape(-1))}
    return named_accuracy(found)


def _flattened(metrics: dict[str, Any]) -> dict[str, Any]:
    """Returns the entries of inner dicts under their own names, as ``fit`` and ``evaluate`` do."""
    flat = {name: value for name, value in metrics.items() if not isinstance(value, dict)}
    for name, value in sorted(metrics.items()):  # in Keras, this order decides between equal names
        flat |= _flattened(value) if isinstance(value, dict) else {name: value}
    return flat
