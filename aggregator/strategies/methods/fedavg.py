"""FedAvg. McMahan, Moore, Ramage, Hampson, Agüera y Arcas: Communication-Efficient Learning of
Deep Networks from Decentralized Data, arXiv 1602.05629, Algorithm 1::

    w_{t+1} <- sum_k (n_k / n) w_k^{t+1},   n = sum_k n_k

The sum is over the clients k of the buffer. Client k trained on n_k examples. In a cohort, all
clients began at w_t. The mean of the clients' weights is therefore w_t plus the mean of their
deltas::

    w_{t+1} <- w_t + sum_k (n_k / n) s(tau_k) Delta_k,   Delta_k = w_k^{t+1} - w_{t - tau_k}

In the paper, updates are never stale. In concurrent mode, clients start from different versions.
The first equation (``averages = "weights"``) then partly undoes what the model has learned since
these versions, but it cannot diverge. The second equation is the default. It learns faster, but
diverges if many more clients train than a buffer holds. Steps such as noise need deltas, so they
always use the second equation.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar, Literal

from fluffle.aggregator.strategies.arithmetic.server_optimizers import Sgd
from fluffle.aggregator.strategies.arithmetic.staleness_weights import Staleness, constant
from fluffle.aggregator.strategies.arithmetic.state_operations import (
    Plain,
    add_all_to_buffer,
    server_step,
)
from fluffle.aggregator.strategies.base import State, Strategy, Summing
from fluffle.aggregator.strategies.methods.fedopt import FedOpt, WeightedParameters
from fluffle.schemas import ClientUpdate, Experiment


@dataclass(frozen=True, slots=True)
class FedAvg(Plain, Summing):
    """Averages the clients' weights, either equally or by their numbers of examples."""

    weighting: Literal["examples", "uniform"]
    s: Staleness = constant

    sends: ClassVar[Literal["weights"]] = "weights"

    def accept_all(self, state: State, updates: Sequence[tuple[ClientUpdate, int]]) -> State:
        """Add the updates to the buffer: sum += n_k s(tau) w_k"""
        rows = []
        for update, staleness in updates:
            n_k = update.examples if self.weighting == "examples" else 1
            weight = n_k * self.s(staleness)
            rows.append((weight, weight, update.tensors))
        return add_all_to_buffer(state, rows)

    def step(self, state: State) -> State:
        """Make the next version: w <- sum / n"""
        return server_step(state)


class FedAvgParameters(WeightedParameters):
    """Add the mean update to the model."""

    strategy: Literal["fedavg"] = "fedavg"
    #: What is averaged in concurrent mode. weights: the clients' weights. This average partly
    #: undoes what other clients have learned in the meantime, but cannot diverge. deltas: the
    #: clients' deltas, whose mean is added to the model. Default: deltas.
    averages: Literal["weights", "deltas"] | None = None

    def step_length(self, staleness: int) -> float | None:
        """Returns s(tau) if deltas are averaged."""
        return None if self.averages == "weights" else self.s(staleness)

    def make(self, experiment: Experiment) -> Strategy:
        """Make a strategy that averages weights for cohorts, and by default deltas otherwise."""
        of_weights = experiment.participation.mode == "cohort" or self.averages == "weights"
        if of_weights and not experiment.needs_deltas:
            return FedAvg(self.weighting, self.s)
        return FedOpt(Sgd(1.0), self.weighting, self.s)
