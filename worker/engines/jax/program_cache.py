"""Keeps the compiled programs of a plan. All threads share them."""

from collections.abc import Callable
from functools import cache, cached_property
from typing import Any

from fluffle.worker.engines.jax.program import Program
from fluffle.worker.engines.jax.step_layout import Shape
from fluffle.worker.training.keras.building import BUILDING


class ProgramCache:
    """The compiled programs of a JAX trainer. All threads of the trainer share this object."""

    def __init__(self, make: Callable[[], Program]) -> None:
        """make: a function that returns the ``Program`` to compile, called when it is needed."""
        self._make = cache(make)  # several threads may enter ``program``
        self._programs: dict[tuple[Any, ...], _Traced] = {}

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
