"""MOON's client. Li, He, Song: Model-Contrastive Federated Learning, arXiv 2103.16257, equations 3
and 4, Algorithm 1::

    loss = l_sup + mu l_con
    l_con = - log (exp(sim(z, z_glob) / T) / (exp(sim(z, z_glob) / T) + exp(sim(z, z_prev) / T)))

A model's representation of an example is the input of the model's last layer with weights. z,
z_glob and z_prev are the representations in the trained model, in the global model, and in the
client's model after its last turn. sim is the cosine. In a client's first turn, z_prev is z_glob,
so l_con is a constant, log 2.
"""

from __future__ import annotations

import sys
from contextlib import AbstractContextManager, nullcontext
from functools import cached_property
from typing import TYPE_CHECKING, Any

from fluffle.schemas import Tensors, UserError, group
from fluffle.schemas.tensors import named
from fluffle.schemas.training import ENGINE_NAMES
from fluffle.worker.aliases import Nested, Tensor
from fluffle.worker.training.algorithms.base import After, Algorithm, Batch, Context, Given, Turn

if TYPE_CHECKING:
    import keras


class Moon(Algorithm):
    """Trains with a contrastive loss. The outputs of the model's hidden layers stay similar to the
    outputs in the global model, and differ from the outputs in the client's previous model.
    """

    engines = ENGINE_NAMES

    def __init__(self, mu: float, temperature: float) -> None:
        self._mu = mu
        self._temperature = temperature
        self._model: Any = None

    def before(self, turn: Turn) -> Given:
        """Returns the global model, and the client's model after its last training."""
        base = group("trainable", turn.base)
        return {"global": base, "previous": group("moon", turn.state or {}) or base}

    def loss(self, model: keras.Model, batch: Batch, context: Context) -> Tensor:
        """Returns the task's loss plus mu times the contrastive loss: l_sup + mu l_con."""
        from keras import ops

        self._model = model
        x = context.preprocess(batch.x)
        z, predicted = self._seeing(x, training=True)
        logits = [
            _cosine(z, self._seen(x, context, name)) / self._temperature
            for name in ("global", "previous")
        ]
        contrast = ops.mean(ops.softplus(logits[1] - logits[0]))
        return context.loss_of(batch, predicted) + self._mu * contrast

    def after(self, turn: Turn, local: Tensors) -> After:
        """Keep the local model, which the client's next training uses as its previous model."""
        return After(keep=named("moon", group("trainable", local)))

    def _seen(self, x: Nested, context: Context, name: str) -> Tensor:
        """Returns another model's representation of the inputs."""
        from keras import ops

        values = {id(v): a for v, a in zip(context.weights, context[name], strict=True)}
        seeing = self._seeing
        (z, _), _ = seeing.stateless_call(
            [values.get(id(v), v.value) for v in seeing.trainable_variables],
            [v.value for v in seeing.non_trainable_variables],
            x,
            training=False,
        )
        return ops.stop_gradient(z)

    @cached_property
    def _seeing(self) -> Any:
        """Returns the model with its representation as an output. Raises: UserError if the model
        has no such representation.
        """
        import keras

        model = self._model
        with_weights = [layer for layer in getattr(model, "layers", []) if layer.weights]
        if len(with_weights) < 2 or not getattr(model, "inputs", None):
            raise UserError(
                "moon compares the outputs of hidden layers. The model must be Sequential or "
                "functional, with at least two layers that have weights."
            )
        with _outside_the_graph():
            return keras.Model(model.inputs, [with_weights[-1].input, model.outputs[0]])


def _outside_the_graph() -> AbstractContextManager[None]:
    """Build the model outside the graph that is being traced."""
    tf = sys.modules.get("tensorflow")
    if tf is None:
        return nullcontext()
    return tf.init_scope()  # type: ignore[no-any-return]


def _cosine(a: Tensor, b: Tensor) -> Tensor:
    """Returns the cosine of each example's two representations, shape (examples,)."""
    from keras import ops

    def normal(z: Tensor) -> Tensor:
        flat = ops.reshape(z, (ops.shape(z)[0], -1))
        square = ops.sum(ops.square(flat), axis=1, keepdims=True)
        return flat * ops.rsqrt(ops.maximum(square, 1e-12))

    return ops.sum(normal(a) * normal(b), axis=1)
