"""CA2FL. Wang, Cao, Wu, Chen, Chen: Tackling the Data Heterogeneity in Asynchronous Federated
Learning with Cached Update Calibration, ICLR 2024 (openreview.net/forum?id=4aywmeb97I),
Algorithm 2. S_t are the clients of the buffer, and N is the number of all clients::

    v_t       <- h_t + (1/|S_t|) sum_{i in S_t} (Delta_i - h_t^i)
    x_{t+1}   <- x_t + eta v_t
    h_{t+1}^i <- Delta_i for i in S_t, h_t^i for the others
    h_{t+1}   <- (1/N) sum_i h_{t+1}^i

The algorithm starts with h = 0. The server stores the last delta of every client, so clients
without an update in the buffer also have an effect. If a client has two updates in a buffer, the
server stores the later update, and compares both updates with the same h_t^i. Values that are not
trained (batch-norm statistics) are averaged. For stale updates, s(tau) scales Delta_i - h_t^i.

With cohorts, this is FedVARP (Jhunjhunwala, Sharma, Nagarkatti, Joshi, arXiv 2207.14130).

The algorithm needs memory and disk space for N models, in the dtype of the updates.
``max_cache_bytes`` limits this space. The ``cache/…`` arrays of a client are replaced, never
changed in place, so that the ledger writes only new arrays.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from typing import Annotated, ClassVar, Literal

import numpy as np

from fluffle.aggregator.strategies.arithmetic.server_optimizers import OptimizerParameters
from fluffle.aggregator.strategies.arithmetic.staleness_weights import Staleness, constant
from fluffle.aggregator.strategies.arithmetic.state_operations import (
    Optimized,
    add_rows,
    add_to_buffer,
    buffered,
    entry_of,
    is_non_trainable,
    server_step,
    sum_of,
    with_model,
)
from fluffle.aggregator.strategies.arithmetic.summation import Sum, add_scaled
from fluffle.aggregator.strategies.base import State
from fluffle.base.sizes import MB, human_bytes
from fluffle.schemas import ClientUpdate, Experiment, Tensors, UserError
from fluffle.schemas.table_base import MayChange, Positive
from fluffle.schemas.tensors import Array

_MEAN = "server/h/"
_CACHE = "cache/"
_NEW = "buffer/new_"


@dataclass(frozen=True, slots=True)
class Ca2fl(Optimized):
    """Moves the model by the mean of all clients' last deltas, and corrects this mean with the
    new updates.
    """

    #: The number of all clients (N).
    clients: int
    max_cache_bytes: int
    s: Staleness = constant

    name: ClassVar[str] = "ca2fl"

    def init(self, weights: Tensors) -> State:
        """Returns the state at version 0: the model, and h = 0. Raises: UserError if the
        clients' last deltas could need more disk space than allowed.
        """
        parameters = {key: array for key, array in weights.items() if not is_non_trainable(key)}
        needed = self.clients * sum(array.nbytes for array in parameters.values())
        if needed > self.max_cache_bytes:
            raise UserError(
                f"{self.name} stores the last update of each of {self.clients} clients, which "
                f"needs {human_bytes(needed)}. The limit is aggregation.max_cache_mb = "
                f"{self.max_cache_bytes / MB:g}. If there is enough memory and disk space, "
                "increase this limit. Otherwise, use fewer clients or another strategy."
            )
        zeros: State = {_MEAN + key: np.zeros(array.shape) for key, array in parameters.items()}
        return {**with_model(weights, self.optimizer), **zeros}

    def accept(self, state: State, update: ClientUpdate, staleness: int) -> State:
        """Add the update to the buffer: sum += s(tau) (Delta_i - h_i)"""
        s = self.s(staleness)
        entry = entry_of(update.client)
        state = add_to_buffer(state, s, update.tensors)
        for key, delta in update.tensors.items():
            if not is_non_trainable(key):
                if (cached := state.get(f"{_CACHE}{entry}/{key}")) is not None:
                    add_rows(state, f"buffer/sum/{key}", [(-s, cached)])
                kept = delta.copy()  # a view would keep the whole message in memory
                kept.flags.writeable = False
                state[f"{_NEW}{entry}/{key}"] = kept
        return state

    def among(self, updates: float) -> float:
        """Returns the number by which the sum of all (Delta_i - h_i) is divided. updates: the
        number of updates in the buffer.
        """
        return updates

    def direction(self, state: State, means: Mapping[str, Array], key: str, part: slice) -> Sum:
        """Returns a slice of v = h + sum / |S| for one tensor, where sum is the buffer's sum.
        means: h after this step.
        """
        k = self.among(buffered(state, "updates"))
        return mean_delta(state, key, part) + sum_of(state, key, part) / k

    def step(self, state: State) -> State:
        """Make the next version: x <- ServerOpt(x, v). Also update the mean:
        h <- h + (1/N) sum_{i in S} (Delta_i - h_i).
        """
        cache = {key: array for key, array in state.items() if key.startswith(_CACHE)}
        means = {
            key: np.array(a, np.float64, order="C")
            for key, a in state.items()
            if key.startswith(_MEAN)
        }
        for name in sorted(key for key in state if key.startswith(_NEW)):
            entry, _, key = name.removeprefix(_NEW).partition("/")
            add_scaled(means[_MEAN + key], 1 / self.clients, state[name])
            if (cached := state.get(f"{_CACHE}{entry}/{key}")) is not None:
                add_scaled(means[_MEAN + key], -1 / self.clients, cached)
            cache[f"{_CACHE}{entry}/{key}"] = state[name]
        following = server_step(state, self.optimizer, partial(self.direction, state, means))
        return {**following, **cache, **means}


class Ca2flParameters(OptimizerParameters):
    """Use the last update of every client, including clients that are not in the buffer."""

    of_everybody: ClassVar[bool] = True

    strategy: Literal["ca2fl"] = "ca2fl"
    #: The largest total size, in MB, of the last updates of all clients. If the updates could need
    #: more space, the run does not start.
    max_cache_mb: Annotated[Positive, MayChange()] = 1000.0

    def make(self, experiment: Experiment) -> Ca2fl:
        """Make CA2FL for all clients of the experiment: the pooled clients and the sites."""
        most = round(MB * self.max_cache_mb)
        return Ca2fl(self.optimizer, experiment.everybody, most, self.s)


def mean_delta(state: Mapping[str, Array], key: str, part: slice) -> Sum:
    """For one tensor, returns a slice of h, the mean of all clients' last deltas."""
    return np.asarray(state[_MEAN + key], np.float64).reshape(-1)[part]
