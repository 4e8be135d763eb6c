"""Divides the variables of a Keras model into trained weights, other weights, and variables that
are not sent.

Messages contain everything that determines a version's output: the weights, and a hash of the
look-up tables, which are not weights. So if a worker has different look-up tables, it reports an
error instead of computing wrong results.
"""

import hashlib
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import keras
import numpy as np

from fluffle.schemas import Tensors, UserError
from fluffle.schemas.tensors import DTYPES, Spec, named
from fluffle.worker.keras_internals import layers_of
from fluffle.worker.type_aliases import Variable


def parameters_of(model: keras.Model) -> list[Variable]:
    """Returns the weights that are trained, which have a floating-point dtype."""
    return [v for v in model.trainable_weights if _is_float(v)]


def non_trainable_of(model: keras.Model) -> list[Variable]:
    """Returns all weights that are not trained. Messages contain the values of these weights, never
    differences.

    The result includes trainable weights with an integer dtype, because these have no gradient.
    Raises: UserError for a dtype that cannot be sent.
    """
    for v in model.weights:
        if v.dtype not in DTYPES:
            raise UserError(f"the weight {v.path} has dtype {v.dtype}, which cannot be sent")
    integers = [v for v in model.trainable_weights if not _is_float(v)]
    return [*integers, *model.non_trainable_weights]


def weights_of(model: keras.Model) -> dict[str, Variable]:
    """Returns all weights by their names in messages. Those that are trained come first."""
    return {
        **named("trainable", parameters_of(model)),
        **named("non_trainable", non_trainable_of(model)),
    }


def payload(model: keras.Model) -> Tensors:
    """Returns the arrays that a message contains: all weights, and the hash of look-up tables."""
    return {name: np.asarray(part) for name, part in _sent_parts(model).items()}


def spec_of(model: keras.Model) -> Spec:
    """Returns the ``spec`` of the ``payload``, and copies no weights."""
    return {name: (str(part.dtype), tuple(part.shape)) for name, part in _sent_parts(model).items()}


def _sent_parts(model: keras.Model) -> dict[str, Any]:
    found = weights_of(model)
    tables = tables_of(model)
    return (
        found
        if tables is None
        else {**found, f"non_trainable/{len(non_trainable_of(model))}": tables}
    )


def generators_of(model: keras.Model) -> list[Variable]:
    """Returns the state of each random generator in the model, such as the generator of a dropout
    layer. These states are not sent.
    """
    known = {id(v) for v in model.weights}
    return [v for v in model.variables if id(v) not in known and v.name == "seed_generator_state"]


def tables_of(model: keras.Model) -> np.ndarray[Any, np.dtype[np.uint8]] | None:
    """Returns a hash of the vocabularies and bins in all look-up layers, shape (32,). Returns None
    if the model has no look-up layers.
    """
    found: list[list[Any]] = []
    for layer in layers_of(model):
        if hasattr(layer, "get_vocabulary"):
            found.append([str(word) for word in layer.get_vocabulary()])
            weights = getattr(layer, "idf_weights", None)
            found.append([] if weights is None else np.asarray(weights).tolist())
        elif isinstance(layer, keras.layers.Discretization):
            found.append([float(edge) for edge in layer.bin_boundaries or []])
    if not found:
        return None
    return np.frombuffer(hashlib.sha256(repr(found).encode()).digest(), np.uint8)


@contextmanager
def variables_read() -> Iterator[list[Variable]]:
    """Yields a list of the variables that are read in this context, in which none changes."""
    read = []

    class Reading(keras.StatelessScope):  # type: ignore[misc]
        def get_current_value(self, variable: Variable) -> Any:
            read.append(variable)
            return super().get_current_value(variable)

    with Reading():
        yield read


def check_model(model: keras.Model) -> None:
    """Check that the model can be trained."""
    if not parameters_of(model):
        raise UserError(
            "the model has no trainable weights. Set trainable = True on the layers that clients "
            "should train."
        )


def _is_float(variable: Variable) -> bool:
    return "float" in variable.dtype


def overrides_method(model: keras.Model, method: str) -> bool:
    """Returns whether the model's class defines this method itself, instead of inheriting Keras's
    method.
    """
    home = next(kind for kind in type(model).__mro__ if method in vars(kind))
    return not home.__module__.startswith("keras.")
