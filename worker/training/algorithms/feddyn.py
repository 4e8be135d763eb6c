"""FedDyn at the client. aggregator/strategies/methods/feddyn.py is the aggregator's half. Acar,
Zhao, Matas Navarro, Mattina, Whatmough, Saligrama: Federated Learning Based on Dynamic
Regularization, arXiv 2111.04263, Algorithm 1 and equation 1::

    theta_k = argmin L_k(theta) - <g_k, theta> + alpha / 2 |theta - theta_base|^2
    g_k <- g_k - alpha (theta_k - theta_base)

So the term alpha (theta - theta_base) - g_k is added to every gradient. The client keeps g_k.
Before the client's first turn, or if g_k was lost, g_k is zero. alpha comes with the global model.
"""

from collections.abc import Sequence

import numpy as np

from fluffle.schemas import Tensors, group
from fluffle.schemas.tables.training import ENGINE_NAMES
from fluffle.schemas.tensors import Array, named
from fluffle.worker.training.algorithms.base import After, Algorithm, Context, Given, Turn
from fluffle.worker.training.algorithms.fedprox import add_proximal_term
from fluffle.worker.type_aliases import Gradient


class FedDyn(Algorithm):
    """Trains with an additional term in the loss, which depends on the client's earlier
    training.
    """

    engines = ENGINE_NAMES

    def before(self, turn: Turn) -> Given:
        """Returns g_k, which the client has kept, and alpha, which came with the model."""
        alpha = np.asarray(turn.base["feddyn/alpha"], np.float32)
        return {"gradient": _stored_correction(turn), "alpha": [alpha]}

    def gradients(self, gradients: Sequence[Gradient], context: Context) -> Sequence[Gradient]:
        """Add the gradient of the additional term: grad L_k - g_k + alpha (theta - theta_base)."""
        (alpha,) = context["alpha"]
        near = add_proximal_term(gradients, context.weights, context.base, alpha)
        pairs = zip(near, context["gradient"], strict=True)
        return [None if g is None else g - kept for g, kept in pairs]

    def after(self, turn: Turn, local: Tensors) -> After:
        """Update g_k, which the client keeps: g_k <- g_k - alpha (theta_k - theta_base)."""
        alpha = float(turn.base["feddyn/alpha"].item())
        base = group("trainable", turn.base)
        moved = group("trainable", local)
        following: list[Array] = []
        for g, start, end in zip(_stored_correction(turn), base, moved, strict=True):
            path = np.asarray(end, np.float64) - np.asarray(start, np.float64)
            following.append((np.asarray(g, np.float64) - alpha * path).astype(g.dtype))
        return After(keep=named("feddyn", following))


def _stored_correction(turn: Turn) -> list[Array]:
    zeros: list[Array] = [np.zeros_like(a) for a in group("trainable", turn.base)]
    return group("feddyn", turn.state or {}) or zeros
