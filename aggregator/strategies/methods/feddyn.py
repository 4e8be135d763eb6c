"""FedDyn at the aggregator. worker/training/algorithms/feddyn.py is the client's half. Acar, Zhao,
Matas Navarro, Mattina, Whatmough, Saligrama: Federated Learning Based on Dynamic Regularization,
arXiv 2111.04263, Algorithm 1, the server's lines::

    h <- h - alpha / N sum_i (theta_i - theta)
    theta <- 1/|P| sum_i theta_i - h / alpha

P is the buffer with its clients i, and N the number of all clients. With Delta_i = theta_i - theta,
the second line is theta + 1/|P| sum_i Delta_i - h / alpha. alpha is sent with the model
(``feddyn/alpha``), and clients use it for their regularisation. All clients have the same weight.
The paper's algorithm is synchronous. Values that are not trained are averaged.
"""

from dataclasses import dataclass
from typing import ClassVar, Literal

import numpy as np

from fluffle.aggregator.strategies.arithmetic.state_operations import (
    add_to_buffer,
    buffered,
    is_non_trainable,
    mean_of,
    next_version,
    with_model,
)
from fluffle.aggregator.strategies.arithmetic.summation import Sum
from fluffle.aggregator.strategies.base import Parameters, State
from fluffle.schemas import ClientUpdate, Experiment, Tensors
from fluffle.schemas.table_base import NoEffect, Positive
from fluffle.schemas.tables.algorithms import Asks

_H = "server/h/"


@dataclass(frozen=True, slots=True)
class FedDyn:
    """Averages the clients' models, and corrects this mean with the clients' changes in earlier
    versions.
    """

    alpha: float
    #: The number of all clients (N).
    clients: int

    sends: ClassVar[Literal["delta"]] = "delta"
    asks: ClassVar[Asks] = "feddyn"

    def init(self, weights: Tensors) -> State:
        """Returns the state at version 0: the model, and h = 0."""
        keys = [key for key in weights if not is_non_trainable(key)]
        return {**with_model(weights), **{_H + key: np.zeros(weights[key].shape) for key in keys}}

    def broadcast(self, state: State) -> Tensors:
        """Returns alpha, which clients need for their loss."""
        return {"feddyn/alpha": np.array(self.alpha)}

    def accept(self, state: State, update: ClientUpdate, staleness: int) -> State:
        """Add the update to the buffer: sum += Delta_i"""
        return add_to_buffer(state, 1.0, update.tensors)

    def step(self, state: State) -> State:
        """Make the next version: h <- h - alpha / N sum;  theta <- theta + sum / |P| - h / alpha"""
        p = buffered(state, "updates")
        following_h = dict[str, Sum]()

        def formula(key: str, theta: Sum, total: Sum) -> Sum:
            if is_non_trainable(key):
                return mean_of(state, theta, total)
            h = np.asarray(state[_H + key], np.float64) - self.alpha / self.clients * total
            following_h[_H + key] = np.asarray(h)
            moved: Sum = theta + total / p - h / self.alpha
            return moved

        return {**next_version(state, formula), **following_h}


class FedDynParameters(Parameters):
    """Average the clients' models. Each client's loss gets a term that depends on the client's
    earlier training.
    """

    of_everybody: ClassVar[bool] = True

    strategy: Literal["feddyn"] = "feddyn"
    #: The strength of the clients' regularisation (alpha).
    alpha: Positive = 0.1

    def check(self, experiment: Experiment) -> None:
        """Raises: NoEffect if the experiment has a proximal term."""
        if experiment.training.proximal_mu:
            raise NoEffect(
                "training.proximal_mu", "with feddyn, which adds its own term to the clients' loss"
            )

    def make(self, experiment: Experiment) -> FedDyn:
        """Make FedDyn for the experiment's clients."""
        return FedDyn(self.alpha, experiment.everybody)
