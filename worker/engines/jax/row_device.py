"""Rows of updates as JAX's arrays (``schemas.rows``)."""

from collections.abc import Sequence
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from numpy.typing import NDArray

from fluffle.schemas.tensors import Array
from fluffle.worker.engines.gpu_discovery import room_bytes
from fluffle.worker.engines.jax.lanes import stacked


class JaxDevice:
    """A ``RowDevice``."""

    def free_bytes(self) -> int:
        return room_bytes()

    def to_host(self, values: Any) -> Array:
        return np.asarray(values)

    def weighted_sum(
        self, start: NDArray[np.float64] | None, terms: Sequence[tuple[float, Any]]
    ) -> NDArray[np.float64]:
        with jax.enable_x64(True):
            total = jnp.zeros(len(terms[0][1]), jnp.float64) if start is None else start
            for weight, values in terms:
                # In one program, XLA could fuse both, and round in another way than the host.
                total = _add(total, _times(values, float(weight)))
            return np.asarray(total)


_add = jax.jit(jnp.add)
_times = jax.jit(lambda values, weight: values.astype(jnp.float64) * weight)


@partial(jax.jit, static_argnames="is_delta")
def rows_with_measures(
    trained: Sequence[Any], bases: Sequence[Any], places: Any, is_delta: bool
) -> tuple[list[Any], Any]:
    """Returns each lane's row, and its measures as ``RowMaker.arrays`` takes them.

    trained: the tensors of a row, each with an axis of lanes. bases: those of each lane.
    """
    weights, start = (
        jnp.concatenate([one.reshape(len(one), -1) for one in stacks], 1)
        for stacks in (trained, stacked(bases))
    )
    change = weights - start
    values = change if is_delta else weights
    squares = jnp.square(change).sum(1, keepdims=True)
    return [*values], jnp.concatenate([squares, values[:, places]], 1)
