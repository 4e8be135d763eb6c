"""A user's strategy: a class in a Python file beside the experiment file.

The class gets ``[aggregation.parameters]`` as keyword arguments. If the strategy raises an error or
returns a wrong state, the run ends with one line for the strategy's author.
"""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any, Literal, cast

import numpy as np

from fluffle.aggregator.strategies.base import Asking, Evaluating, State, Strategy, model_of
from fluffle.plugins import user_code
from fluffle.plugins.registry import STRATEGY, blamed, guarded
from fluffle.schemas import ClientUpdate, Tensors, UserError
from fluffle.schemas.tensors import DTYPES, NAME, misfit, not_finite, spec


def custom_strategy(name: str, folder: Path, parameters: Mapping[str, Any]) -> Strategy:
    """Returns the user's strategy with this name. The strategy comes from an installed package, or
    from ``FILE.py:Class`` in the folder.

    Raises: UserError.
    """
    made = STRATEGY.load(name, folder)
    if not inspect.isclass(made):
        raise UserError(f"The strategy {name} is not a class.")
    path = user_code.file_of(made)
    class_name = made.__name__
    missing = [verb for verb in ("init", "accept", "step") if not _defines(made, verb)]
    if missing:
        raise UserError(
            f"{class_name} in {path.name} lacks these methods: {', '.join(missing)}. "
            "fluffle.Strategy describes them."
        )
    problem = "Cannot create the strategy with [aggregation.parameters]"
    strategy = cast(Strategy, blamed(problem, made, lambda: made(**parameters)))
    if getattr(strategy, "sends", None) not in ("delta", "weights"):
        raise UserError(
            f"{class_name} in {path.name} must set sends = 'delta' or sends = 'weights'."
        )
    return CustomStrategy(strategy, path)


class CustomStrategy:
    """Calls a user's strategy, and checks the result of each method. An optional method exists only
    if the user's strategy has it.
    """

    def __init__(self, strategy: Strategy, path: Path) -> None:
        self.strategy = strategy
        self._path = path
        if isinstance(strategy, Evaluating):
            self.on_evaluation = self._on_evaluation
        if isinstance(strategy, Asking):
            self.asks = strategy.asks
            self.broadcast = partial(self._call, "broadcast")
            self.wants = partial(self._call, "wants")

    @property
    def sends(self) -> Literal["delta", "weights"]:
        """What clients send: "delta" or "weights"."""
        return self.strategy.sends

    def init(self, weights: Tensors) -> State:
        """Returns the state at version 0."""
        return self._state("init", weights, weights)

    def accept(self, state: State, update: ClientUpdate, staleness: int) -> State:
        """Add an update to the buffer."""
        return self._state("accept", model_of(state), state, update, staleness)

    def step(self, state: State) -> State:
        """Returns the state of the next version, with an empty buffer. Raises: UserError if the
        model has NaN or infinity.
        """
        state = self._state("step", model_of(state), state)
        if name := not_finite(model_of(state)):  # no client could train on such values
            raise UserError(
                f"{type(self.strategy).__name__}.step in {self._path.name} returned NaN or "
                f"infinity in model/{name}."
            )
        return state

    def _on_evaluation(self, state: State, version: int, metrics: Mapping[str, float]) -> State:
        """Returns the state after an evaluation."""
        return self._state("on_evaluation", model_of(state), state, version, metrics)

    def _state(self, verb: str, model: Tensors, *arguments: Any) -> State:
        """Returns the state that a method of the user's strategy returns. Raises: UserError if the
        state is invalid, or does not fit the model.
        """
        state = self._call(verb, *arguments)
        what = f"{type(self.strategy).__name__}.{verb} in {self._path.name} returned"
        if not isinstance(state, dict):
            raise UserError(f"{what} {type(state).__name__}, not a dict of arrays")
        for key, array in list(state.items()):
            if not isinstance(key, str) or not NAME.fullmatch(key):
                raise UserError(
                    f"{what} the key {key!r}: begin the key with server/ or buffer/, and use small "
                    "letters"
                )
            # Arithmetic with arrays that have no dimensions returns a NumPy scalar.
            if isinstance(array, np.generic):
                array = state[key] = np.asarray(array)
            if not isinstance(array, np.ndarray) or array.dtype.name not in DTYPES:
                raise UserError(f"{what} {key}, which is not an array of numbers")
        if wrong := misfit(spec(model_of(state)), spec(model)):
            raise UserError(f"{what} a state that does not fit the model: model/{wrong}")
        return cast(State, state)

    def _call(self, verb: str, *arguments: Any) -> Any:
        return guarded("strategy", self.strategy, lambda: getattr(self.strategy, verb)(*arguments))


def _defines(made: type, verb: str) -> bool:
    """Returns whether a class defines this method itself, instead of inheriting it from
    ``Strategy``.
    """
    found = getattr(made, verb, None)
    return callable(found) and found is not getattr(Strategy, verb)
