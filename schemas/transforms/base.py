"""A transform has three functions: the first changes named tensors, the second reverses the change,
and the third computes the names, dtypes and shapes after the change.

A transform changes only the ``trainable`` tensors. If an earlier transform has replaced the
``trainable`` tensors with ``sparse/values``, the next transform changes ``sparse/values``. All
other tensors stay as they are. The shapes after a transform depend only on the shapes before it, so
the aggregator can check an update before it reads a value. Only the number of bytes that
``bits = "auto"`` makes of a tensor depends on its values.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol

import numpy as np
from numpy.typing import NDArray
from pydantic import BaseModel, ConfigDict

from fluffle.schemas.tensors import Array, Spec, Tensors

Floats = NDArray[np.float32]


@dataclass(frozen=True)
class Draws:
    """The random generators for the steps that change an update. For the same turn, ``rounding``
    always draws the same numbers. The numbers of ``noise`` may be secret.
    """

    rounding: np.random.Generator
    noise: np.random.Generator


class Transform(Protocol):
    """A step that changes an update before the client sends it. The aggregator reverses the step.

    >>> class Halved:
    ...     def spec(self, before): return before
    ...     def apply(self, tensors, draws): return {k: a / 2 for k, a in tensors.items()}
    ...     def restore(self, tensors, before): return {k: a * 2 for k, a in tensors.items()}
    >>> sent = Halved().apply({"trainable/0": np.array([4.0])}, None)
    >>> sent, Halved().restore(sent, {})
    ({'trainable/0': array([2.])}, {'trainable/0': array([4.])})
    """

    def spec(self, before: Spec) -> Spec:
        """Returns the names, dtypes and shapes of the tensors after ``apply``. ``before``: the
        names, dtypes and shapes before ``apply``.
        """

    def apply(self, tensors: Tensors, draws: Draws) -> Tensors:
        """Change the tensors before the client sends them."""

    def restore(self, tensors: Tensors, before: Spec) -> Tensors:
        """Reverse ``apply``. The returned tensors have the spec ``before``. Raises: ValueError."""


class OwnStep(BaseModel):
    """The base class of the ``[[update]]`` tables. By default, a step does not change the spec of
    an update, and the receiver does not reverse the step.
    """

    model_config = ConfigDict(frozen=True, extra="forbid", strict=True)

    def spec(self, before: Spec) -> Spec:
        """As ``Transform.spec``."""
        return before

    def restore(self, tensors: Tensors, before: Spec) -> Tensors:
        """As ``Transform.restore``."""
        return tensors


def is_trainable(name: str) -> bool:
    """Returns whether ``[[update]]`` steps change this tensor. They change only trainable ones."""
    return name.startswith("trainable/") or name == "sparse/values"


def range_tensor_name(name: str) -> str:
    """Returns the name of the tensor that says which values the levels of this tensor mean."""
    return f"range/{name}"


def map_trainable(tensors: Tensors, change: Callable[[Array], Array]) -> Tensors:
    """Returns the tensors, after ``change`` was applied to the trainable ones."""
    return {name: change(a) if is_trainable(name) else a for name, a in tensors.items()}
