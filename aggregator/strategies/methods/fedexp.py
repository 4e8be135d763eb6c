"""FedExP. Jhunjhunwala, Wang, Joshi: FedExP: Speeding Up Federated Averaging via Extrapolation,
arXiv 2301.09604, Algorithm 1 and equation 4::

    x <- x + eta_g mean,   mean = 1/M sum_i Delta_i
    eta_g = max(1, sum_i |Delta_i|^2 / (2 M (|mean|^2 + epsilon)))

The sums are over the M clients of the buffer, which have the same weight. The more the clients'
deltas differ in direction, the larger is the step along their mean. Norms are over all
``trainable`` tensors. Values that are not trained are averaged. The paper's algorithm is
synchronous. The paper evaluates the mean of the last two models, whereas Fluffle evaluates the last
model.
"""

from dataclasses import dataclass
from typing import Literal

import numpy as np

from fluffle.aggregator.strategies.arithmetic.server_optimizers import Sgd
from fluffle.aggregator.strategies.arithmetic.state_operations import (
    Plain,
    add_to_buffer,
    buffered,
    count,
    is_non_trainable,
    mean_step,
)
from fluffle.aggregator.strategies.arithmetic.summation import squared_norm
from fluffle.aggregator.strategies.base import Parameters, State, model_of
from fluffle.schemas import ClientUpdate, Experiment
from fluffle.schemas.table_base import Positive


@dataclass(frozen=True, slots=True)
class FedExP(Plain):
    """Moves the model by the mean delta. The more the clients' deltas differ, the larger is the
    step.
    """

    epsilon: float

    def accept(self, state: State, update: ClientUpdate, staleness: int) -> State:
        """Add the update to the buffer: sum += Delta_i;  squares += |Delta_i|^2"""
        deltas = (a for key, a in update.tensors.items() if not is_non_trainable(key))
        count(state, "squares", sum(map(squared_norm, deltas)))
        return add_to_buffer(state, 1.0, update.tensors)

    def step(self, state: State) -> State:
        """Make the next version: x <- x + eta_g sum / M"""
        m = buffered(state, "updates")
        of_mean = 0.0
        for key in model_of(state):
            if not is_non_trainable(key):
                of_mean += squared_norm(np.asarray(state[f"buffer/sum/{key}"])) / m**2
        eta_g = max(1.0, buffered(state, "squares") / (2 * m * (of_mean + self.epsilon)))
        return mean_step(state, Sgd(eta_g), m)


class FedExPParameters(Parameters):
    """Add the mean update to the model. The more the clients' updates differ, the larger is the
    step.
    """

    strategy: Literal["fedexp"] = "fedexp"
    #: Keeps the step finite if updates cancel out (epsilon).
    epsilon: Positive = 1e-3

    def make(self, experiment: Experiment) -> FedExP:
        """Make FedExP with this epsilon."""
        return FedExP(self.epsilon)
