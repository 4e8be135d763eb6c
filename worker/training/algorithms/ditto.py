"""Ditto's client. Li, Hu, Beirami, Smith: Ditto: Fair and Robust Federated Learning Through
Personalization, arXiv 2012.04221, Algorithm 1 and equation 2::

    the update:          w_k is trained from w, as in FedAvg
    the personal model:  v_k <- v_k - eta (grad F_k(v_k) + lambda (v_k - w))

The two trainings of a turn have the same number of steps. w is the global model at the start of the
turn. v_k stays with the client. Before the client's first turn, or if v_k was lost, v_k is w.
"""

from collections.abc import Sequence

import numpy as np

from fluffle.schemas import Tensors, group
from fluffle.schemas.tables.training import ENGINE_NAMES
from fluffle.schemas.tensors import model_groups
from fluffle.worker.training.algorithms.base import After, Algorithm, Context, Given, Turn
from fluffle.worker.training.algorithms.fedprox import add_proximal_term
from fluffle.worker.type_aliases import Gradient

#: The prefix of the personal model in a client's state.
_OWN = "ditto/"


class Ditto(Algorithm):
    """Trains the update like FedAvg, and then also the client's personal model."""

    engines = ENGINE_NAMES

    def __init__(self, pull: float) -> None:
        """pull: the paper's lambda. With a larger lambda, the personal model stays closer to the
        global model.
        """
        self._pull = pull

    def before(self, turn: Turn) -> Given:
        """Returns w, the global model. The update itself is trained without a proximal term."""
        return self._given(turn, 0.0)

    def gradients(self, gradients: Sequence[Gradient], context: Context) -> Sequence[Gradient]:
        """Pull the personal model towards the global model: grad + lambda (v - w)."""
        (pull,) = context["pull"]
        return add_proximal_term(gradients, context.weights, context["anchor"], pull)

    def after(self, turn: Turn, local: Tensors) -> After:
        """Train the client's personal model v_k, and keep it."""
        whole = model_groups(turn.base)
        kept = self.personal_model(turn.state or {})
        own = turn.local_training({**whole, **kept}, self._given(turn, self._pull))
        return After(keep={_OWN + name: array for name, array in own.items()})

    def personal_model(self, kept: Tensors) -> Tensors:
        """Returns v_k, the personal model."""
        return {k.removeprefix(_OWN): a for k, a in kept.items() if k.startswith(_OWN)}

    def _given(self, turn: Turn, pull: float) -> Given:
        return {"anchor": group("trainable", turn.base), "pull": [np.array(pull, np.float32)]}
