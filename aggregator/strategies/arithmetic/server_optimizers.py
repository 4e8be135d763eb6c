"""Server optimizers use the buffer's mean delta to move the ``trainable`` tensors.

Reddi, Charles, Zaheer, Garrett, Rush, Konečný, Kumar, McMahan: Adaptive Federated Optimization,
arXiv 2003.00295v5, Algorithm 2, with Delta_t the mean of the deltas::

    m_t <- beta_1 m_{t-1} + (1 - beta_1) Delta_t
    v_t <- v_{t-1} + Delta_t^2                                              Adagrad
    v_t <- v_{t-1} - (1 - beta_2) Delta_t^2 sign(v_{t-1} - Delta_t^2)       Yogi
    v_t <- beta_2 v_{t-1} + (1 - beta_2) Delta_t^2                          Adam
    x_{t+1} <- x_t + eta m_t / (sqrt(v_t) + tau)

The first values are m = 0 and v = tau^2 (the paper asks for v_{-1} >= tau^2). The bias is not
corrected. The equation for momentum comes from Hsu, Qi, Brown: Measuring the Effects of
Non-Identical Data Distribution for Federated Visual Classification, arXiv 1909.06335, section 4.3
(eta is 1 there)::

    m_t <- beta m_{t-1} + Delta_t;   x_{t+1} <- x_t + eta m_t

Nesterov's momentum has the form of PyTorch and Keras. It is the outer optimizer of Douillard et
al.: DiLoCo: Distributed Low-Communication Training of Language Models, arXiv 2311.08105::

    m_t <- beta m_{t-1} + Delta_t;   x_{t+1} <- x_t + eta (beta m_t + Delta_t)

An optimizer treats each coordinate separately, so it can be called with any part of a tensor.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Annotated, Literal, Protocol

import numpy as np
from pydantic import Field

from fluffle.aggregator.strategies.arithmetic.staleness_weights import StalenessParameters
from fluffle.aggregator.strategies.arithmetic.summation import Sum
from fluffle.schemas.table_base import OnlyWith, Positive

#: The values that an optimizer stores for each coordinate, by name.
Slots = Mapping[str, Sum]


class ServerOptimizer(Protocol):
    """A server optimizer: moves the model along an aggregated delta."""

    def start(self) -> Mapping[str, float]:
        """Returns the initial values that the optimizer stores, by name."""
        ...

    def apply(self, x: Sum, delta: Sum, slots: Slots) -> tuple[Sum, Slots]:
        """Returns the model's next values, and the values that the optimizer must store. Does
        not change its arguments.
        """
        ...


@dataclass(frozen=True, slots=True)
class Sgd:
    """Plain steps: x <- x + eta Delta."""

    learning_rate: float

    def start(self) -> Mapping[str, float]:
        """Returns nothing, because plain steps store nothing."""
        return {}

    def apply(self, x: Sum, delta: Sum, slots: Slots) -> tuple[Sum, Slots]:
        """Move the model by eta times the delta."""
        return x + self.learning_rate * delta, {}


@dataclass(frozen=True, slots=True)
class Momentum:
    """Steps with momentum: m <- beta m + Delta; x <- x + eta m."""

    learning_rate: float
    beta: float

    def start(self) -> Mapping[str, float]:
        """Returns the initial momentum."""
        return {"m": 0.0}

    def apply(self, x: Sum, delta: Sum, slots: Slots) -> tuple[Sum, Slots]:
        """Update the momentum, and move the model along it."""
        m = self.beta * slots["m"] + delta
        return x + self.learning_rate * m, {"m": m}


@dataclass(frozen=True, slots=True)
class Nesterov(Momentum):
    """Steps with Nesterov's momentum: m <- beta m + Delta; x <- x + eta (beta m + Delta)."""

    def apply(self, x: Sum, delta: Sum, slots: Slots) -> tuple[Sum, Slots]:
        """Update the momentum, and move the model along the delta and the new momentum."""
        m = self.beta * slots["m"] + delta
        return x + self.learning_rate * (self.beta * m + delta), {"m": m}


SecondMoment = Callable[[Sum, Sum, float], Sum]


def adagrad(v: Sum, squared: Sum, beta_2: float) -> Sum:
    """Returns Adagrad's second moment: v <- v + Delta^2."""
    return v + squared


def yogi(v: Sum, squared: Sum, beta_2: float) -> Sum:
    """Returns Yogi's second moment: v <- v - (1 - beta_2) Delta^2 sign(v - Delta^2)."""
    moved: Sum = v - (1 - beta_2) * squared * np.sign(v - squared)
    return moved


def adam(v: Sum, squared: Sum, beta_2: float) -> Sum:
    """Returns Adam's second moment: v <- beta_2 v + (1 - beta_2) Delta^2."""
    return beta_2 * v + (1 - beta_2) * squared


@dataclass(frozen=True, slots=True)
class Adaptive:
    """Steps whose length is different in each coordinate: m <- beta_1 m + (1 - beta_1) Delta; x <-
    x + eta m / (sqrt(v) + tau).
    """

    second_moment: SecondMoment
    learning_rate: float
    beta_1: float
    beta_2: float
    tau: float

    def start(self) -> Mapping[str, float]:
        """Returns the initial first and second moment."""
        return {"m": 0.0, "v": self.tau**2}

    def apply(self, x: Sum, delta: Sum, slots: Slots) -> tuple[Sum, Slots]:
        """Update both moments, and move the model."""
        m = self.beta_1 * slots["m"] + (1 - self.beta_1) * delta
        v = self.second_moment(slots["v"], np.square(delta), self.beta_2)
        return x + self.learning_rate * m / (np.sqrt(v) + self.tau), {"m": m, "v": v}


@dataclass(frozen=True, slots=True)
class Amsgrad:
    """Adam with the largest second moment so far: v^ <- max(v^, v); x <- x + eta m / (sqrt(v^) +
    epsilon).
    """

    learning_rate: float
    beta_1: float
    beta_2: float
    epsilon: float

    def start(self) -> Mapping[str, float]:
        """Returns both initial moments, and the largest second moment."""
        return {"m": 0.0, "v": 0.0, "v_hat": 0.0}

    def apply(self, x: Sum, delta: Sum, kept: Slots) -> tuple[Sum, Slots]:
        """Update the moments, and move the model. The learning rate of a coordinate never
        increases.
        """
        m = self.beta_1 * kept["m"] + (1 - self.beta_1) * delta
        v = adam(kept["v"], np.square(delta), self.beta_2)
        v_hat = np.maximum(kept["v_hat"], v)
        moved = x + self.learning_rate * m / (np.sqrt(v_hat) + self.epsilon)
        return moved, {"m": m, "v": v, "v_hat": v_hat}


Beta = Annotated[float, Field(ge=0, lt=1)]


class OptimizerParameters(StalenessParameters):
    """Parameters of strategies that pass the mean update to a server optimizer."""

    #: The server optimizer.
    server_optimizer: Literal["sgd", "momentum", "nesterov", "adagrad", "adam", "yogi"] = "sgd"
    #: The server's learning rate (eta). Default: 1 for sgd, momentum and nesterov, 0.1 for
    #: adagrad, 0.01 for adam and yogi.
    server_learning_rate: Positive | None = None
    #: The share of the first moment that is carried over to the next version (momentum and
    #: nesterov: beta; others: beta_1). Default: 0.9; for adagrad 0.
    server_beta_1: Annotated[
        Beta | None,
        OnlyWith("server_optimizer", ("momentum", "nesterov", "adagrad", "adam", "yogi")),
    ] = None
    #: adam, yogi: the share of the second moment that is carried over to the next version (beta_2).
    server_beta_2: Annotated[Beta, OnlyWith("server_optimizer", ("adam", "yogi"))] = 0.99
    #: adagrad, adam, yogi: limits the step of coordinates with small updates (tau).
    server_tau: Annotated[Positive, OnlyWith("server_optimizer", ("adagrad", "adam", "yogi"))] = (
        1e-3
    )

    @property
    def optimizer(self) -> ServerOptimizer:
        """The optimizer with these parameters."""
        eta = self.server_learning_rate
        beta_1 = self.server_beta_1
        beta_2 = self.server_beta_2
        tau = self.server_tau
        if self.server_optimizer == "sgd":
            return Sgd(eta or 1.0)
        if self.server_optimizer == "adagrad":
            return Adaptive(adagrad, eta or 0.1, beta_1 or 0.0, beta_2, tau)
        beta_1 = 0.9 if beta_1 is None else beta_1
        if self.server_optimizer == "momentum":
            return Momentum(eta or 1.0, beta_1)
        if self.server_optimizer == "nesterov":
            return Nesterov(eta or 1.0, beta_1)
        second_moment = adam if self.server_optimizer == "adam" else yogi
        return Adaptive(second_moment, eta or 0.01, beta_1, beta_2, tau)
