"""Weights of stale updates: s(tau), with tau = current version - base version.

Xie, Koyejo, Gupta: Asynchronous Federated Optimization, arXiv 1903.03934, section 5.2::

    constant    s(tau) = 1
    polynomial  s(tau) = (1 + tau)^-a
    hinge       s(tau) = 1 if tau <= b, else 1 / (a (tau - b) + 1)

A fresh update (tau = 0) always weighs 1. FedBuff (arXiv 2106.06639) uses the polynomial, a = 1/2.
"""

from collections.abc import Callable
from typing import Annotated, Literal

from fluffle.aggregator.strategies.base import Parameters
from fluffle.schemas.table_base import NonNegative, OnlyWith

Staleness = Callable[[int], float]


def constant(tau: int) -> float:
    """Returns the weight 1 for all updates."""
    return 1.0


def polynomial(a: float) -> Staleness:
    """Returns the weight (1 + tau)^-a, which falls with the staleness tau."""
    return lambda tau: float((1.0 + tau) ** -a)


def hinge(a: float, b: float) -> Staleness:
    """Returns the weight: 1 if the staleness is at most b versions, and less for staler updates."""
    return lambda tau: 1.0 if tau <= b else 1.0 / (a * (tau - b) + 1.0)


class StalenessParameters(Parameters):
    """Parameters of strategies that can give stale updates a smaller weight."""

    #: The weight of an update with the staleness tau. constant: 1. polynomial: (1 + tau)^-a. hinge:
    #: 1 up to tau = b, then 1 / (a (tau - b) + 1).
    staleness: Literal["constant", "polynomial", "hinge"] = "constant"
    #: polynomial, hinge: the parameter a.
    staleness_a: Annotated[NonNegative, OnlyWith("staleness", ("polynomial", "hinge"))] = 0.5
    #: hinge: the largest staleness with which an update has the full weight (b).
    staleness_b: Annotated[NonNegative, OnlyWith("staleness", ("hinge",))] = 4.0

    @property
    def s(self) -> Staleness:
        """Returns the function that computes an update's weight from its staleness."""
        if self.staleness == "polynomial":
            return polynomial(self.staleness_a)
        if self.staleness == "hinge":
            return hinge(self.staleness_a, self.staleness_b)
        return constant
