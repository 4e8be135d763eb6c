"""FedBuff. Nguyen, Malik, Zhan, Yousefpour, Rabbat, Malek, Huba: Federated Learning with Buffered
Asynchronous Aggregation, arXiv 2106.06639, Algorithm 1, with the staleness of section 4::

    w_{t+1} <- w_t + eta_g (1/K) sum_i s(tau_i) Delta_i,   s(tau) = 1 / sqrt(1 + tau)

Delta_i = local - base, where base is the version from which client i started. The paper writes base
- local, and subtracts this difference. K is the number of updates in the buffer: the quorum, or
fewer if the deadline closed the buffer. The sum is not divided by the sum of the s(tau), so stale
updates make a step shorter. Values that are not trained (batch-norm statistics) are averaged with
weights s(tau).

Another server optimizer can be used instead of the plain step of size eta_g.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar, Literal

from fluffle.aggregator.strategies.arithmetic.server_optimizers import OptimizerParameters
from fluffle.aggregator.strategies.arithmetic.staleness_weights import Staleness
from fluffle.aggregator.strategies.arithmetic.state_operations import Optimized, add_all_to_buffer
from fluffle.aggregator.strategies.base import State, Summing
from fluffle.schemas import ClientUpdate, Experiment


@dataclass(frozen=True, slots=True)
class FedBuff(Optimized, Summing):
    """Moves the model by the mean of the deltas in the buffer."""

    s: Staleness

    def accept_all(self, state: State, updates: Sequence[tuple[ClientUpdate, int]]) -> State:
        """Add the updates to the buffer: sum += s(tau) Delta"""
        rows = [(s := self.s(staleness), s, update.tensors) for update, staleness in updates]
        return add_all_to_buffer(state, rows)


class FedBuffParameters(OptimizerParameters):
    """Take a server step along the mean update. Stale updates count less than fresh updates."""

    private: ClassVar[bool] = True
    linear: ClassVar[bool] = True

    strategy: Literal["fedbuff"] = "fedbuff"
    #: The weight of an update with the staleness tau. constant: 1. polynomial: (1 + tau)^-a. hinge:
    #: 1 up to tau = b, then 1 / (a (tau - b) + 1).
    staleness: Literal["constant", "polynomial", "hinge"] = "polynomial"

    def step_length(self, staleness: int) -> float | None:
        """Returns eta s(tau) if the server takes plain steps."""
        if self.server_optimizer != "sgd":
            return None
        return (self.server_learning_rate or 1.0) * self.s(staleness)

    def make(self, experiment: Experiment) -> FedBuff:
        """Make FedBuff with these parameters."""
        return FedBuff(self.optimizer, self.s)
