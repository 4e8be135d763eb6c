"""Keeps the compiled programs of a plan. All threads share them."""

from collections.abc import Callable
from functools import cache, cached_property
from typing import Any

from fluffle.worker.engines.jax.lanes import Traced, for_lanes
from fluffle.worker.engines.jax.program import Program
from fluffle.worker.engines.jax.step_layout import Shape
from fluffle.worker.training.keras.building import BUILDING


class ProgramCache:
    """The compiled programs of a JAX trainer. All threads of the trainer share this object."""

    def __init__(self, make: Callable[[], Program]) -> None:
        """make: a function that returns the ``Program`` to compile, called when it is needed."""
        self._make = cache(make)  # several threads may enter ``program``
        self._programs: dict[tuple[Any, ...], Callable[..., Any]] = {}

    @cached_property
    def program(self) -> Program:
        """The model's training, gradient and evaluation, not compiled yet."""
        with BUILDING:
            return self._make()

    def training(self, shape: Shape) -> Callable[..., Any]:
        """Returns ``Program.training``, compiled ``for_lanes``."""
        return self._once(("training", shape), lambda: for_lanes(self.program.training(shape)))

    def gradient(self, shape: Shape) -> Callable[..., Any]:
        """Returns ``Program.gradient``, compiled ``for_lanes``."""
        return self._once(("gradient", shape), lambda: for_lanes(self.program.gradient(shape)))

    def evaluation(self, shape: Shape, part: str) -> Callable[..., Any]:
        """Returns ``Program.evaluation``, compiled for this part."""
        key = "evaluation", shape, part
        return self._once(key, lambda: Traced(self.program.evaluation(shape)))

    def _once(
        self, key: tuple[Any, ...], make: Callable[[], Callable[..., Any]]
    ) -> Callable[..., Any]:
        if key not in self._programs:
            self._programs.setdefault(key, make())
        return self._programs[key]
