"""Keeps the compiled programs of a plan, and keeps the plan's examples on the device. All threads
share these programs and examples.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cached_property
from typing import Any

import jax.numpy as jnp

from fluffle.schemas import UserError
from fluffle.worker.data.structure import mapped
from fluffle.worker.engines.jax.layout import Shape
from fluffle.worker.engines.jax.program import Program
from fluffle.worker.tasks.keras.weighting import weights_of
from fluffle.worker.tasks.task import Task, examples_of
from fluffle.worker.training.keras.building import BUILDING


class Programs:
    """The compiled programs and the examples of a JAX trainer. All threads of the trainer share
    this object.
    """

    def __init__(self, task: Task, make: Callable[[], Program]) -> None:
        """make: a function that returns the ``Program`` to compile, called after the examples have
        been loaded.
        """
        self._task = task
        self._make = make
        self._programs: dict[tuple[Any, ...], _Traced] = {}
        self._parts: dict[str, Any] = {}

    def examples(self, part: str) -> Any:
        """Returns the examples of ``dataset()`` or another method of the task, as (x, y, weights or
        None).
        """
        if part not in self._parts:
            with BUILDING:
                self._parts[part] = self._parts.get(part) or _on_device(self._task, part)
        return self._parts[part]

    @cached_property
    def program(self) -> Program:
        """The model's training, gradient and evaluation, not compiled yet."""
        with BUILDING:
            return self._make()

    def training(self, shape: Shape, lanes: int, shares: bool) -> _Traced:
        """Returns ``Program.training``, compiled for ``lanes`` lanes."""
        return self._once(
            ("training", shape, lanes, shares), lambda: self.program.training(shape, shares)
        )

    def gradient(self, shape: Shape, lanes: int) -> _Traced:
        """Returns ``Program.gradient``, compiled for ``lanes`` lanes."""
        return self._once(("gradient", shape, lanes), lambda: self.program.gradient(shape))

    def evaluation(self, shape: Shape, part: str) -> _Traced:
        """Returns ``Program.evaluation``, compiled for this part."""
        return self._once(("evaluation", shape, part), lambda: self.program.evaluation(shape))

    def _once(self, key: tuple[Any, ...], make: Callable[[], Callable[..., Any]]) -> _Traced:
        if key not in self._programs:
            self._programs.setdefault(key, _Traced(make()))
        return self._programs[key]


class _Traced:
    """A jitted function. One thread traces the function while all other threads wait."""

    def __init__(self, function: Callable[..., Any]) -> None:
        self._function = function
        self._ready = False

    def __call__(self, *inputs: Any) -> Any:
        if self._ready:
            return self._function(*inputs)
        with BUILDING:
            found = self._function(*inputs)
            self._ready = True
        return found


def _on_device(task: Task, part: str) -> Any:
    examples = examples_of(task, part)
    weights = weights_of(task, examples) if part == "dataset" else None
    try:
        x, y = (
            mapped(lambda array: jnp.asarray(array).block_until_ready(), one) for one in examples
        )
    except RuntimeError as error:
        if "RESOURCE_EXHAUSTED" not in str(error):
            raise
        raise UserError(
            f"the examples of {part}() do not fit into the GPU's memory, where JAX keeps all of "
            "them. Remove training.engine to use TensorFlow, which can copy them batch by batch."
        ) from None
    return x, y, None if weights is None else jnp.asarray(weights)
