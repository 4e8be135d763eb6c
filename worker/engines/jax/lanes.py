"""Runs a function of one client for all lanes of a bundle.

A GPU computes the lanes together, with ``vmap``. A CPU computes one after the other, which is as
fast there. It then needs only one program for any number of lanes, wastes no step on a short
client, and gives a client the same bytes in every bundle.

The function's inputs are: the weights, further inputs, the layout, and the examples. The caller
gives a list with each lane's weights. All other arrays but the examples have an axis of lanes. In
the result, each array is replaced by something whose item ``[lane]`` is the array of this lane.
"""

from collections.abc import Callable, Sequence
from operator import itemgetter
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from fluffle.worker.data.nested_arrays import count_examples
from fluffle.worker.training.keras.building import BUILDING


def on_cpu() -> bool:
    """Returns whether JAX computes on the CPU."""
    return bool(jax.default_backend() == "cpu")


class Traced:
    """A jitted function whose last input are examples. JAX traces it for each number of examples
    and of lanes. One thread does so while all other threads wait.
    """

    def __init__(self, function: Callable[..., Any]) -> None:
        self._function = jax.jit(function)
        self._ready: set[tuple[int, int]] = set()

    def __call__(self, *inputs: Any) -> Any:
        sizes = len(inputs[0]), count_examples(inputs[-1][0])
        if sizes in self._ready:
            return self._function(*inputs)
        with BUILDING:
            found = self._function(*inputs)
            self._ready.add(sizes)
        return found


def for_lanes(one: Callable[..., Any]) -> Callable[..., Any]:
    """Returns the compiled function for all lanes."""
    if not on_cpu():

        def together(weights: Sequence[Any], *inputs: Any) -> Any:
            *own, examples = inputs
            return jax.vmap(lambda lane: one(*lane, examples))((stacked(weights), *own))

        return Traced(together)
    alone = Traced(one)

    def in_turn(weights: Sequence[Any], *inputs: Any) -> Any:
        *own, examples = inputs
        found = [
            alone(of_lane, *jax.tree.map(itemgetter((lane, ...)), own), examples)
            for lane, of_lane in enumerate(weights)
        ]
        return jax.tree.map(lambda *arrays: _ByLane(map(np.asarray, arrays)), *found)

    return in_turn


def stacked(weights: Sequence[Sequence[Any]]) -> list[Any]:
    """Inside a program, gives each of the lanes' weights an axis of lanes."""
    return [jnp.stack(arrays) for arrays in zip(*weights, strict=True)]


class _ByLane(list[Any]):
    """JAX takes a subclass of list for one value, as it takes an array."""
