"""FedProx's client. Li, Sahu, Zaheer, Sanjabi, Talwalkar, Smith: Federated Optimization in
Heterogeneous Networks, arXiv 1812.06127, equation 2::

    min_w F_k(w) + mu / 2 |w - w_base|^2

So mu (w - w_base) is added to every gradient. w_base is the global model at the turn's start.
"""

from collections.abc import Sequence

from fluffle.schemas.tables.training import ENGINE_NAMES
from fluffle.worker.training.algorithms.base import Algorithm, Context, dense
from fluffle.worker.type_aliases import Gradient, Tensor, Variable


class FedProx(Algorithm):
    """Trains with an additional term that keeps the local model close to the global model."""

    engines = ENGINE_NAMES

    def __init__(self, mu: float) -> None:
        self._mu = mu

    def gradients(self, gradients: Sequence[Gradient], context: Context) -> Sequence[Gradient]:
        """Pull the local model towards the global model: g + mu (w - w_base)."""
        return add_proximal_term(gradients, context.weights, context.base, self._mu)


def add_proximal_term(
    gradients: Sequence[Gradient],
    weights: Sequence[Variable],
    towards: Sequence[Tensor],
    mu: Tensor,
) -> list[Gradient]:
    """Returns the gradients g + mu (w - towards). If a weight has no gradient, its result
    is None.
    """
    return [
        None if g is None else dense(g) + mu * (_value_of(w) - point)
        for g, w, point in zip(gradients, weights, towards, strict=True)
    ]


def _value_of(weight: Variable) -> Tensor:
    """A variable of Keras has a value. A parameter of PyTorch is its value."""
    return getattr(weight, "value", weight)
