"""The tensors that clients send but do not train, such as batch norm's running statistics.

Updates have their values, even if they have the changes of all other tensors. A user's strategy
with ``sends = "changes"`` never sees them, and these functions average them for it.
"""

import logging
from collections.abc import Mapping

import numpy as np

from fluffle.aggregator.strategies.arithmetic.state_operations import (
    add_to_buffer,
    is_non_trainable,
    server_step,
)
from fluffle.aggregator.strategies.base import State, model_of
from fluffle.base.logs import warn
from fluffle.schemas import ClientUpdate, Tensors
from fluffle.schemas.tensors import GIVEN, RECEIVED, Array, is_float, spec

_log = logging.getLogger(__name__)

#: The buffer of these tensors, beside the strategy's own.
_BUFFER = "buffer/untrained/"
_WEIGHT = "buffer/weight"
#: A mean is never larger than all its values. This much larger is no rounding and no momentum.
_TOO_LARGE = 1.5


def _is_hidden(key: str) -> bool:
    name = key.removeprefix("model/")
    return key.startswith(_BUFFER) or (is_non_trainable(name) and not name.startswith(RECEIVED))


def given_in(arrays: Mapping[str, Array]) -> Tensors:
    """Returns the frozen and kept weights from ``--initial``. No update has them, and no user's
    strategy sees them, so that it works the same with and without this option.
    """
    return {key: a for key, a in arrays.items() if key.removeprefix("model/").startswith(GIVEN)}


def without_hidden(arrays: Mapping[str, Array]) -> Tensors:
    """Returns a state, a model or an update's tensors as the strategy sees them."""
    return {key: array for key, array in arrays.items() if not _is_hidden(key)}


def restore_hidden(own: State, before: State) -> State:
    """Returns the strategy's state with the hidden arrays of ``before``, in the model's order."""
    return {k: a for k, a in before.items() if k.startswith(("model/", _BUFFER))} | own


def weight_in(state: State) -> float | None:
    """Returns the sum of the weights that the strategy has given to ``add_to_buffer``."""
    return float(state[_WEIGHT].sum()) if _WEIGHT in state else None


def with_update(state: State, update: ClientUpdate, weight_before: float | None) -> State:
    """Add an update's hidden tensors, after the strategy has accepted the others.

    They get the weight that the strategy has given the update, so an update that it discards does
    not count. If it does not use ``add_to_buffer``, their weight is the number of examples.
    """
    hidden = _hidden_state(state)
    model = model_of(hidden)
    if not (model and spec(model).items() <= spec(update.tensors).items()):  # a submodel lacks some
        return state
    total = weight_in(state)
    if total is not None and weight_before is None:  # it has discarded all earlier updates
        hidden = {f"model/{name}": array for name, array in model.items()}
    weight = update.examples if total is None else max(0.0, total - (weight_before or 0.0))
    hidden = add_to_buffer(hidden, weight, update.tensors)
    sums = {
        _BUFFER + k.removeprefix("buffer/"): a for k, a in hidden.items() if k.startswith("buffer/")
    }
    return state | sums


def with_means(state: State) -> State:
    """Returns the state with the means of the hidden tensors, and without their buffer."""
    hidden = _hidden_state(state)
    means = server_step(hidden) if _WEIGHT in hidden else {}
    return {key: array for key, array in state.items() if not key.startswith(_BUFFER)} | means


def _hidden_state(state: State) -> State:
    return {k.replace(_BUFFER, "buffer/", 1): a for k, a in state.items() if _is_hidden(k)}


class GrowthWatch:
    """Warns once if a strategy that sees these tensors adds them up as if they were changes."""

    def __init__(self, strategy_name: str) -> None:
        self._strategy_name = strategy_name
        #: The largest value of each tensor in the first model and in all updates.
        self._largest: dict[str, float] = {}
        self._has_warned = False

    def see(self, state: State, update: ClientUpdate) -> None:
        """Note the values of an update."""
        self._largest = self._largest or _largest_in(model_of(state))
        for name, largest in _largest_in(update.tensors).items():
            self._largest[name] = max(largest, self._largest.get(name, 0.0))

    def advice(self) -> str | None:
        """Returns a sentence for a run that has diverged; None if no such tensor has been seen."""
        if not self._largest:
            return None
        return (
            f"{self._strategy_name} also gets tensors that are not trained, such as "
            f"{next(iter(self._largest))}, and a step can make them invalid. Set "
            "sends = 'changes', and Fluffle averages them."
        )

    def check(self, model: Tensors) -> None:
        """Compare a new version with what the clients have sent."""
        for name, largest in _largest_in(model).items():
            if largest > _TOO_LARGE * self._largest.get(name, largest) and not self._has_warned:
                self._has_warned = True
                warn(
                    _log,
                    f"{self._strategy_name} has made {name} larger than any client has sent it, "
                    "which can destroy a model with batch norm. Clients send the values of such "
                    "tensors, and not deltas. Set sends = 'changes', and Fluffle averages them.",
                )


def _largest_in(tensors: Tensors) -> dict[str, float]:
    return {
        name: float(np.abs(array).max(initial=0))
        for name, array in tensors.items()
        if _is_hidden(name) and is_float(array)
    }
