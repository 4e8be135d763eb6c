"""FedFix. Fraboni, Vidal, Kameni, Lorenzi: A General Theory for Federated Optimization with
Asynchronous and Heterogeneous Clients Updates, arXiv 2206.10189. Every Delta t seconds, the server
makes a new version from the updates that have arrived. An update counts more if its client answers
rarely::

    x_{n+1} <- x_n + eta sum_{i in S_n} d_i Delta_i,   d_i = ceil(T_i / Delta t) p_i

T_i is the duration of client i's turn, Delta t is ``aggregation.deadline_s``, and p_i = 1 / N. If a
turn lasts for n versions, the staleness tau_i of its update is n - 1. So Fluffle computes d_i as (1
+ tau_i) / N. Therefore, Fluffle need not know T_i, and T_i may change. If all clients train all the
time, as the paper assumes, fast and slow clients have the same influence over time. Values that are
not trained (batch-norm statistics) are averaged.
"""

from dataclasses import dataclass
from typing import ClassVar, Literal

from fluffle.aggregator.strategies.arithmetic.server_optimizers import Sgd
from fluffle.aggregator.strategies.arithmetic.state_operations import (
    Optimized,
    add_to_buffer,
    mean_step,
)
from fluffle.aggregator.strategies.base import Parameters, State
from fluffle.schemas import ClientUpdate, Experiment
from fluffle.schemas.table_base import Positive


@dataclass(frozen=True, slots=True)
class FedFix(Optimized):
    """At fixed times, moves the model by the sum of the deltas. A delta has the weight 1, plus 1
    for each version that was made while the client trained.
    """

    #: The number of all clients (N).
    clients: int

    def accept(self, state: State, update: ClientUpdate, staleness: int) -> State:
        """Add the update to the buffer: sum += (1 + tau) Delta"""
        return add_to_buffer(state, 1.0 + staleness, update.tensors, value_weight=1.0)

    def step(self, state: State) -> State:
        """Make the next version: x <- x + eta / N sum"""
        return mean_step(state, self.optimizer, self.clients)


class FedFixParameters(Parameters):
    """Make versions at fixed times. If a client answers rarely, its updates count more."""

    of_everybody: ClassVar[bool] = True

    strategy: Literal["fedfix"] = "fedfix"
    #: The server's learning rate (eta).
    server_learning_rate: Positive = 1.0

    def check(self, experiment: Experiment) -> None:
        """Check that only the deadline closes a version. Raises: ValueError."""
        if self.trigger != "deadline":
            raise ValueError(
                "fedfix makes a version every aggregation.deadline_s seconds. Set "
                "aggregation.trigger = 'deadline'."
            )
        if experiment.concurrency < experiment.task.clients:
            raise ValueError(
                "fedfix needs all clients to train at all times. Set participation.mode = "
                "'concurrent', and remove participation.concurrency."
            )

    def make(self, experiment: Experiment) -> FedFix:
        """Make FedFix for all simulated clients and sites of the experiment."""
        return FedFix(Sgd(self.server_learning_rate), experiment.everybody)
