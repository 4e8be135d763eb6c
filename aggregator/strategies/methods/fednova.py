"""FedNova at the aggregator. worker/training/algorithms/fednova.py is the client's half. Wang, Liu,
Liang, Joshi, Poor: Tackling the Objective Inconsistency Problem in Heterogeneous Federated
Optimization, arXiv 2007.07481, section 4::

    x <- x - tau_eff sum_i p_i eta d_i,   d_i = G_i a_i / ||a_i||_1,   p_i = n_i / n

The sum is over the clients i of the buffer, with n_i examples each. A client sends Delta_i = -eta
G_i a_i and ||a_i||_1 (``fednova/norm``), which measures its local work. So the step is

    x <- x + tau_eff sum_i p_i Delta_i / ||a_i||_1,   tau_eff = sum_i p_i ||a_i||_1

The paper leaves the choice of tau_eff open. In Fluffle, tau_eff is the mean local work. For plain
SGD, the mean local work is the mean number of local steps. If all clients do the same work, the
result is the same as with FedAvg, for every local solver. (The authors' program uses sum_i p_i
tau_i with a proximal term.) Values that are not trained are averaged with p_i.
"""

from dataclasses import dataclass
from functools import partial
from typing import ClassVar, Literal

import numpy as np

from fluffle.aggregator.strategies.arithmetic.server_optimizers import Sgd
from fluffle.aggregator.strategies.arithmetic.state_operations import (
    Plain,
    add_to_buffer,
    buffered,
    count,
    server_step,
    sum_of,
)
from fluffle.aggregator.strategies.base import Parameters, State
from fluffle.schemas import ClientUpdate, Experiment, Tensors
from fluffle.schemas.tables.algorithms import Asks

_NORM = "fednova/norm"


@dataclass(frozen=True, slots=True)
class FedNova(Plain):
    """Divides each delta by the client's local work, and then computes the mean. So clients with
    more steps do not count more.
    """

    asks: ClassVar[Asks] = "normaliser"

    def wants(self, model: Tensors) -> Tensors:
        """Returns the spec of ||a_i||_1, the client's local work. Each update must contain this
        number.
        """
        return {_NORM: np.array(1.0)}

    def accept(self, state: State, update: ClientUpdate, staleness: int) -> State:
        """Add the update to the buffer: sum += n_i Delta_i / ||a_i||_1;  work += n_i ||a_i||_1"""
        # A single step of these optimizers has a norm of at least 1.
        norm = max(1.0, float(update.tensors[_NORM].item()))
        n_i = update.examples
        count(state, "work", n_i * norm)
        return add_to_buffer(state, n_i / norm, update.tensors, value_weight=n_i)

    def step(self, state: State) -> State:
        """Make the next version: x <- x + (tau_eff / n) sum,  tau_eff = work / n"""
        n = buffered(state, "weight")
        tau_eff = buffered(state, "work") / n
        return server_step(state, Sgd(tau_eff / n), partial(sum_of, state))


class FedNovaParameters(Parameters):
    """Normalise updates by the client's local work, then average them."""

    strategy: Literal["fednova"] = "fednova"

    def check(self, experiment: Experiment) -> None:
        """Check that clients train with SGD, because their local work is known only for SGD.
        Raises: ValueError.
        """
        if experiment.training.optimizer.lower() != "sgd":
            raise ValueError(
                "fednova cannot measure the local work of this optimizer. Set training.optimizer "
                "= 'sgd'. Momentum, nesterov and proximal_mu are allowed."
            )

    def make(self, experiment: Experiment) -> FedNova:
        """Make FedNova, which has no parameters."""
        return FedNova()
