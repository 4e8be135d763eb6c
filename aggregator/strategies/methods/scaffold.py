"""SCAFFOLD at the aggregator. worker/training/algorithms/scaffold.py is the client's half.
Karimireddy, Kale, Mohri, Reddi, Stich, Suresh: SCAFFOLD: Stochastic Controlled Averaging for
Federated Learning, arXiv 1910.06378, Algorithm 1, lines 14 to 18, and equation 5::

    x <- x + eta_g / |S| sum_i Delta y_i
    c <- c + |S| / N (1 / |S| sum_i Delta c_i) = c + 1 / N sum_i Delta c_i

S is the buffer with its clients i, and N the number of all clients. c starts at zero and is sent
with the model as the group ``control``. Each client also sends Delta c_i, the change of its c_i, as
``control``. c is stored in float64, so that it stays the mean of all c_i. All clients have the same
weight. The paper's algorithm is synchronous, and the paper guarantees nothing for stale updates. In
Fluffle, stale updates have the same weight as fresh updates. Values that are not trained
(batch-norm statistics) are averaged.
"""

from dataclasses import dataclass
from functools import partial
from typing import ClassVar, Literal

import numpy as np

from fluffle.aggregator.strategies.arithmetic.server_optimizers import Sgd
from fluffle.aggregator.strategies.arithmetic.state_operations import (
    add_rows,
    add_to_buffer,
    buffered,
    server_step,
    sum_of,
    with_model,
)
from fluffle.aggregator.strategies.arithmetic.summation import cast_like
from fluffle.aggregator.strategies.base import Parameters, State
from fluffle.schemas import ClientUpdate, Experiment, Tensors, group
from fluffle.schemas.table_base import NoEffect, Positive
from fluffle.schemas.tables.algorithms import Asks
from fluffle.schemas.tensors import named

_C = "server/control"
_SUM = "buffer/control"


@dataclass(frozen=True, slots=True)
class Scaffold:
    """Moves the model by the mean delta, and the global control variate by the mean change of the
    clients' control variates.
    """

    server_learning_rate: float
    #: The number of all clients (N).
    clients: int
    option: Literal["I", "II"]

    sends: ClassVar[Literal["delta"]] = "delta"

    @property
    def asks(self) -> Asks:
        """How clients compute their new control variates."""
        return "control-variate-I" if self.option == "I" else "control-variate-II"

    def init(self, weights: Tensors) -> State:
        """Returns the state at version 0: the model, and c = 0."""
        zeros = [np.zeros(array.shape) for array in group("trainable", weights)]
        return {**with_model(weights), **named(_C, zeros)}

    def broadcast(self, state: State) -> Tensors:
        """Returns the global control variate c, in the dtypes of the model."""
        like = group("model/trainable", state)
        pairs = zip(group(_C, state), like, strict=True)
        return named("control", [cast_like(np.asarray(c, np.float64), w) for c, w in pairs])

    def wants(self, model: Tensors) -> Tensors:
        """Returns the spec of Delta c_i, the change of the client's control variate, which each
        update must contain.
        """
        return named("control", group("trainable", model))

    def accept(self, state: State, update: ClientUpdate, staleness: int) -> State:
        """Add the update to the buffer: sum += Delta y_i;  sum of c += Delta c_i"""
        for i, change in enumerate(group("control", update.tensors)):
            add_rows(state, f"{_SUM}/{i}", [(1.0, change)])
        return add_to_buffer(state, 1.0, update.tensors)

    def step(self, state: State) -> State:
        """Make the next version: x <- x + eta_g / |S| sum_i Delta y_i and c <- c + 1 / N sum_i
        Delta c_i
        """
        rate = self.server_learning_rate / buffered(state, "updates")
        following = server_step(state, Sgd(rate), partial(sum_of, state))
        pairs = zip(group(_C, state), group(_SUM, state), strict=True)
        added = [np.add(c, np.divide(total, self.clients)) for c, total in pairs]
        return {**following, **named(_C, added)}


class ScaffoldParameters(Parameters):
    """Correct the steps of each client, because its data differ from the data of all clients
    together.
    """

    of_everybody: ClassVar[bool] = True

    strategy: Literal["scaffold"] = "scaffold"
    #: The server's learning rate (eta).
    server_learning_rate: Positive = 1.0
    #: How clients compute their new control variates. "I" uses the gradient at the global model,
    #: which needs one more pass over the client's data. "II" uses the local steps, which costs
    #: nothing.
    control_option: Literal["I", "II"] = "II"

    def check(self, experiment: Experiment) -> None:
        """Raises: ValueError if clients do not train with plain SGD."""
        training = experiment.training
        plain = training.optimizer.lower() == "sgd"
        if not plain or training.momentum:
            raise ValueError(
                "scaffold corrects only plain SGD: set training.optimizer = 'sgd', and remove "
                "training.momentum"
            )
        if training.proximal_mu:
            raise NoEffect("training.proximal_mu", "with scaffold")
        if training.algorithm and self.control_option != "II":
            raise NoEffect("aggregation.control_option", "with your own training.algorithm")

    def make(self, experiment: Experiment) -> Scaffold:
        """Make SCAFFOLD for the experiment's clients."""
        return Scaffold(self.server_learning_rate, experiment.everybody, self.control_option)
