"""MOON's client. Li, He, Song: Model-Contrastive Federated Learning, arXiv 2103.16257, equations 3
and 4, Algorithm 1::

    loss = l_sup + mu l_con
    l_con = - log (exp(sim(z, z_glob) / T) / (exp(sim(z, z_glob) / T) + exp(sim(z, z_prev) / T)))

A model's representation of an example is the input of the model's last layer with weights. z,
z_glob and z_prev are the representations in the trained model, in the global model, and in the
client's model after its last turn. sim is the cosine. In a client's first turn, z_prev is z_glob,
so l_con is a constant, log 2.
"""

from typing import Any

from fluffle.schemas import Tensors, group
from fluffle.schemas.tables.training import ENGINE_NAMES
from fluffle.schemas.tensors import named
from fluffle.worker.training.algorithms.base import After, Algorithm, Batch, Context, Given, Turn
from fluffle.worker.training.algorithms.representations import Representations, representations_of
from fluffle.worker.type_aliases import Tensor


class Moon(Algorithm):
    """Trains with a contrastive loss. The outputs of the model's hidden layers stay similar to the
    outputs in the global model, and differ from the outputs in the client's previous model.
    """

    engines = ENGINE_NAMES

    def __init__(self, mu: float, temperature: float) -> None:
        self._mu = mu
        self._temperature = temperature
        self._seeing: Representations | None = None

    def before(self, turn: Turn) -> Given:
        """Returns the global model, and the client's model after its last training."""
        base = group("trainable", turn.base)
        return {"global": base, "previous": group("moon", turn.state or {}) or base}

    def loss(self, model: Any, batch: Batch, context: Context) -> Tensor:
        """Returns the task's loss plus mu times the contrastive loss: l_sup + mu l_con."""
        if self._seeing is None:
            self._seeing = representations_of(model)
        seeing = self._seeing
        inputs = seeing.inputs(batch, context)
        z, predicted = seeing.trained(inputs, context)
        supervised = context.loss_of(batch, predicted)

        def similarity(name: str) -> Tensor:
            other = seeing.with_weights(context[name], inputs, context)
            return seeing.cosine(z, other) / self._temperature

        to_global = similarity("global")
        to_previous = similarity("previous")
        return supervised + self._mu * seeing.softplus(to_previous - to_global)

    def after(self, turn: Turn, local: Tensors) -> After:
        """Keep the local model, which the client's next training uses as its previous model."""
        return After(keep=named("moon", group("trainable", local)))
