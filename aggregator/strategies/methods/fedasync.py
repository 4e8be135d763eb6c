"""FedAsync. Xie, Koyejo, Gupta: Asynchronous Federated Optimization, arXiv 1903.03934,
Algorithm 1::

    alpha_t <- alpha s(t - tau)
    x_t <- (1 - alpha_t) x_{t-1} + alpha_t x_new

Every update makes a version. Each alpha_t is computed from the constant alpha. Values that are not
trained (batch-norm statistics) are mixed in the same way.
"""

from dataclasses import dataclass
from functools import partial
from typing import ClassVar, Literal

from fluffle.aggregator.strategies.arithmetic.staleness_weights import (
    Staleness,
    StalenessParameters,
)
from fluffle.aggregator.strategies.arithmetic.state_operations import (
    Plain,
    mix_into_buffer,
    server_step,
    sum_of,
)
from fluffle.aggregator.strategies.base import State
from fluffle.schemas import ClientUpdate, Experiment
from fluffle.schemas.table_base import Fraction


@dataclass(frozen=True, slots=True)
class FedAsync(Plain):
    """Mixes the model with the weights of each client that answers."""

    mixing: float
    s: Staleness

    sends: ClassVar[Literal["weights"]] = "weights"

    def accept(self, state: State, update: ClientUpdate, staleness: int) -> State:
        """Add the update to the buffer: sum <- (1 - alpha_t) x + alpha_t x_new"""
        alpha_t = self.mixing * self.s(staleness)
        return mix_into_buffer(state, alpha_t, update.tensors)

    def step(self, state: State) -> State:
        """Make the next version: x <- sum"""
        return server_step(state, value=partial(sum_of, state))


class FedAsyncParameters(StalenessParameters):
    """Mix the model with the weights of each update."""

    one_by_one: ClassVar[bool] = True

    strategy: Literal["fedasync"] = "fedasync"
    #: The weight of an update with the staleness tau. constant: 1. polynomial: (1 + tau)^-a. hinge:
    #: 1 up to tau = b, then 1 / (a (tau - b) + 1).
    staleness: Literal["constant", "polynomial", "hinge"] = "polynomial"
    #: The mixing weight (alpha).
    mixing: Fraction = 0.6

    def make(self, experiment: Experiment) -> FedAsync:
        """Make FedAsync with these parameters."""
        return FedAsync(self.mixing, self.s)
