"""FADAS. Wang, Wang, Lu, Chen: FADAS: Towards Federated Adaptive Asynchronous Optimization,
arXiv 2407.18365, Algorithms 1 and 2::

    Delta_t = 1/M sum_i Delta_i
    m_t = beta_1 m_{t-1} + (1 - beta_1) Delta_t
    v_t = beta_2 v_{t-1} + (1 - beta_2) Delta_t^2,   v^_t = max(v^_{t-1}, v_t)
    x_{t+1} = x_t + eta_t m_t / (sqrt(v^_t) + epsilon)

The sum is over the M updates of the buffer. Stale updates have the same weight as fresh updates.
Let tau be the largest staleness in the buffer. With a delay threshold tau_c (Algorithm 2), eta_t is
eta if tau <= tau_c, else min(eta, 1 / tau). Values that are not trained are averaged.
"""

from dataclasses import dataclass, replace
from typing import Literal

import numpy as np

from fluffle.aggregator.strategies.arithmetic.server_optimizers import Amsgrad, Beta
from fluffle.aggregator.strategies.arithmetic.state_operations import (
    Optimized,
    add_to_buffer,
    buffered,
    mean_step,
)
from fluffle.aggregator.strategies.base import Parameters, State
from fluffle.schemas import ClientUpdate, Experiment
from fluffle.schemas.table_base import Positive

_STALEST = "buffer/stalest"


@dataclass(frozen=True, slots=True)
class Fadas(Optimized):
    """Passes the mean update to the optimizer AMSGrad. Stale updates make the steps smaller."""

    optimizer: Amsgrad
    #: The delay threshold (tau_c). None: no limit.
    delay_threshold: int | None

    def accept(self, state: State, update: ClientUpdate, staleness: int) -> State:
        """Add the update to the buffer: sum += Delta_i;  stalest = max(stalest, tau_i)"""
        before = float(state[_STALEST].item()) if _STALEST in state else 0.0
        state[_STALEST] = np.array(max(before, float(staleness)))
        return add_to_buffer(state, 1.0, update.tensors)

    def step(self, state: State) -> State:
        """Make the next version: x <- AMSGrad(x, sum / M)"""
        optimizer = self.optimizer
        stalest = buffered(state, "stalest")
        if self.delay_threshold is not None and stalest > self.delay_threshold:
            optimizer = replace(optimizer, learning_rate=min(optimizer.learning_rate, 1 / stalest))
        return mean_step(state, optimizer, buffered(state, "updates"))


class FadasParameters(Parameters):
    """Pass the mean update to the optimizer AMSGrad. With delay_threshold, stale updates make
    the steps smaller.
    """

    strategy: Literal["fadas"] = "fadas"
    #: The server's learning rate (eta).
    server_learning_rate: Positive = 0.01
    #: The share of the first moment that is carried over to the next version (beta_1).
    server_beta_1: Beta = 0.9
    #: The share of the second moment that is carried over to the next version (beta_2).
    server_beta_2: Beta = 0.99
    #: Prevents a division by zero (epsilon).
    epsilon: Positive = 1e-8
    #: If an update has a larger staleness than this number, the step is smaller (tau_c). Default:
    #: no limit.
    delay_threshold: int | None = None

    def make(self, experiment: Experiment) -> Fadas:
        """Make FADAS. With a threshold, make the paper's delay-adaptive variant."""
        eta = self.server_learning_rate
        beta_1 = self.server_beta_1
        beta_2 = self.server_beta_2
        return Fadas(Amsgrad(eta, beta_1, beta_2, self.epsilon), self.delay_threshold)
