"""FedAvgM, FedAdagrad, FedAdam, FedYogi: FedAvg with a server optimizer. Reddi, Charles, Zaheer,
Garrett, Rush, Konečný, Kumar, McMahan: Adaptive Federated Optimization, arXiv 2003.00295,
Algorithm 1::

    Delta_t = sum_k (n_k / n) Delta_k,   n = sum_k n_k
    x_{t+1} = ServerOpt(x_t, -Delta_t)

The optimizers and their papers are in ``server_optimizers``. Algorithm 2 in the paper uses an
unweighted mean, but in the paper's experiments, the weight of an update is its number of examples.
Fluffle's default is the weighted mean. The paper's algorithms are synchronous. For stale updates,
s(tau) scales the deltas and makes a step shorter, as in FedBuff.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar, Literal

from fluffle.aggregator.strategies.arithmetic.server_optimizers import (
    Adaptive,
    Beta,
    Momentum,
    adagrad,
    adam,
    yogi,
)
from fluffle.aggregator.strategies.arithmetic.staleness_weights import (
    Staleness,
    StalenessParameters,
    constant,
)
from fluffle.aggregator.strategies.arithmetic.state_operations import (
    Optimized,
    add_all_to_buffer,
    buffered,
    count,
    mean_step,
)
from fluffle.aggregator.strategies.base import State, Summing
from fluffle.schemas import ClientUpdate, Experiment
from fluffle.schemas.table_base import Positive


@dataclass(frozen=True, slots=True)
class FedOpt(Optimized, Summing):
    """Passes the mean delta to a server optimizer. Updates count equally, or by their numbers of
    examples.
    """

    weighting: Literal["examples", "uniform"]
    s: Staleness = constant

    def accept_all(self, state: State, updates: Sequence[tuple[ClientUpdate, int]]) -> State:
        """Add the updates to the buffer: sum += n_k s(tau) Delta_k;  n += n_k"""
        rows = []
        for update, staleness in updates:
            n_k = 1
            if self.weighting == "examples":  # otherwise, n is the number of updates
                n_k = update.examples
                count(state, "n", n_k)
            weight = n_k * self.s(staleness)
            rows.append((weight, weight, update.tensors))
        return add_all_to_buffer(state, rows)

    def step(self, state: State) -> State:
        """Make the next version: x <- ServerOpt(x, sum / n)"""
        n = buffered(state, "updates" if self.weighting == "uniform" else "n") or 1.0
        return mean_step(state, self.optimizer, n)


class WeightedParameters(StalenessParameters):
    """Parameters of strategies that can weight an update by its number of examples."""

    private: ClassVar[bool] = True
    linear: ClassVar[bool] = True

    #: examples: updates that were trained on more examples count more. uniform: all updates count
    #: equally.
    weighting: Literal["examples", "uniform"] = "examples"

    def check(self, experiment: Experiment) -> None:
        """With ``[privacy]``, all updates must have equal weights. Raises: ValueError."""
        if experiment.privacy is not None and self.weighting != "uniform":
            raise ValueError("[privacy] needs aggregation.weighting = 'uniform'.")


class FedAvgMParameters(WeightedParameters):
    """Add the mean update to the model, with momentum."""

    strategy: Literal["fedavgm"] = "fedavgm"
    #: The server's learning rate (eta).
    server_learning_rate: Positive = 1.0
    #: The share of the momentum that is carried over to the next version (beta).
    server_beta_1: Beta = 0.9

    def make(self, experiment: Experiment) -> FedOpt:
        """Make FedOpt with momentum."""
        optimizer = Momentum(self.server_learning_rate, self.server_beta_1)
        return FedOpt(optimizer, self.weighting, self.s)


class FedAdagradParameters(WeightedParameters):
    """Server optimizer Adagrad: steps shrink as the sum of squared updates grows."""

    strategy: Literal["fedadagrad"] = "fedadagrad"
    #: The server's learning rate (eta).
    server_learning_rate: Positive = 0.1
    #: The share of the first moment that is carried over to the next version (beta_1).
    server_beta_1: Beta = 0.0
    #: Limits the step of coordinates with small updates (tau).
    server_tau: Positive = 1e-3

    def make(self, experiment: Experiment) -> FedOpt:
        """Make FedOpt with Adagrad, which has no beta_2."""
        optimizer = Adaptive(
            adagrad, self.server_learning_rate, self.server_beta_1, 0.0, self.server_tau
        )
        return FedOpt(optimizer, self.weighting, self.s)


class _AdaptiveParameters(WeightedParameters):
    #: The server's learning rate (eta).
    server_learning_rate: Positive = 0.01
    #: The share of the first moment that is carried over to the next version (beta_1).
    server_beta_1: Beta = 0.9
    #: The share of the second moment that is carried over to the next version (beta_2).
    server_beta_2: Beta = 0.99
    #: Limits the step of coordinates with small updates (tau).
    server_tau: Positive = 1e-3

    def make(self, experiment: Experiment) -> FedOpt:
        """Make FedOpt with Adam or Yogi."""
        second_moment = adam if self.strategy == "fedadam" else yogi
        eta = self.server_learning_rate
        beta_1 = self.server_beta_1
        beta_2 = self.server_beta_2
        optimizer = Adaptive(second_moment, eta, beta_1, beta_2, self.server_tau)
        return FedOpt(optimizer, self.weighting, self.s)


class FedAdamParameters(_AdaptiveParameters):
    """Server optimizer Adam: steps shrink as the running mean of squared updates grows."""

    strategy: Literal["fedadam"] = "fedadam"


class FedYogiParameters(_AdaptiveParameters):
    """Like fedadam, but the second moment changes more slowly."""

    strategy: Literal["fedyogi"] = "fedyogi"
