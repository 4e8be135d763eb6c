"""Gives MOON a model's representation of a batch: the input of its last layer with weights.

Keras and PyTorch differ in how they reach into a model, and in the names of their operations.
"""

import sys
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any, Protocol

from fluffle.schemas import UserError
from fluffle.worker.training.algorithms.base import Batch, Context
from fluffle.worker.type_aliases import Nested, Tensor


class Representations(Protocol):
    """The representations of one model."""

    def inputs(self, batch: Batch, context: Context) -> Nested:
        """Returns the batch in the form that the next two methods take."""

    def trained(self, inputs: Nested, context: Context) -> tuple[Tensor, Nested]:
        """Returns the representation and the outputs of the model that is being trained."""

    def with_weights(self, weights: Sequence[Tensor], inputs: Nested, context: Context) -> Tensor:
        """Returns the representation with other trainable weights, as a constant."""

    def cosine(self, a: Tensor, b: Tensor) -> Tensor:
        """Returns the cosine of each example's two representations, shape (examples,)."""

    def softplus(self, values: Tensor) -> Tensor:
        """Returns the mean of log(1 + exp(values))."""


def representations_of(model: Any) -> Representations:
    """Raises: UserError if the model has no hidden layer whose outputs can be read."""
    return _OfKeras(model) if hasattr(model, "get_weights") else _OfTorch(model)


class _OfKeras:
    def __init__(self, model: Any) -> None:
        import keras

        with_weights = [layer for layer in getattr(model, "layers", []) if layer.weights]
        if len(with_weights) < 2 or not getattr(model, "inputs", None):
            raise UserError(
                "moon compares the outputs of hidden layers. The model must be Sequential or "
                "functional, with at least two layers that have weights."
            )
        self._ops = keras.ops
        with _outside_the_graph():
            self._seeing = keras.Model(model.inputs, [with_weights[-1].input, model.outputs[0]])

    def inputs(self, batch: Batch, context: Context) -> Nested:
        return context.preprocess(batch.x)

    def trained(self, inputs: Nested, context: Context) -> tuple[Tensor, Nested]:
        z, predicted = self._seeing(inputs, training=True)
        return z, predicted

    def with_weights(self, weights: Sequence[Tensor], inputs: Nested, context: Context) -> Tensor:
        values = {id(v): a for v, a in zip(context.weights, weights, strict=True)}
        (z, _), _ = self._seeing.stateless_call(
            [values.get(id(v), v.value) for v in self._seeing.trainable_variables],
            [v.value for v in self._seeing.non_trainable_variables],
            inputs,
            training=False,
        )
        return self._ops.stop_gradient(z)

    def cosine(self, a: Tensor, b: Tensor) -> Tensor:
        ops = self._ops

        def normal(z: Tensor) -> Tensor:
            flat = ops.reshape(z, (ops.shape(z)[0], -1))
            square = ops.sum(ops.square(flat), axis=1, keepdims=True)
            return flat * ops.rsqrt(ops.maximum(square, 1e-12))

        return ops.sum(normal(a) * normal(b), axis=1)

    def softplus(self, values: Tensor) -> Tensor:
        return self._ops.mean(self._ops.softplus(values))


def _outside_the_graph() -> AbstractContextManager[None]:
    """Build the model outside the graph that is being traced."""
    tf = sys.modules.get("tensorflow")
    if tf is None:
        return nullcontext()
    return tf.init_scope()  # type: ignore[no-any-return]


class _OfTorch:
    """A module does not know the order of its layers, so hooks find the last one that is called."""

    def __init__(self, model: Any) -> None:
        import torch

        self._torch = torch
        self._model = model
        self._layers = [one for one in model.modules() if [*one.parameters(recurse=False)]]
        if len(self._layers) < 2:
            raise UserError(
                "moon compares the outputs of hidden layers. The model must have at least two "
                "layers that have weights."
            )

    def inputs(self, batch: Batch, context: Context) -> Nested:
        return batch  # the task's own step may need all of it

    def trained(self, inputs: Nested, context: Context) -> tuple[Tensor, Nested]:
        seen: dict[str, Tensor] = {}

        def note(layer: Any, arguments: tuple[Tensor, ...]) -> None:
            if arguments:
                seen["last"] = arguments[0]

        hooks = [layer.register_forward_pre_hook(note) for layer in self._layers]
        try:
            predicted = context.predict(inputs)
        finally:
            for hook in hooks:
                hook.remove()
        return seen["last"], predicted

    def with_weights(self, weights: Sequence[Tensor], inputs: Nested, context: Context) -> Tensor:
        own = [parameter.data for parameter in context.weights]
        training = [layer for layer in self._model.modules() if layer.training]
        self._set(context, weights, training, False)
        try:
            with self._torch.no_grad():
                return self.trained(inputs, context)[0]
        finally:
            self._set(context, own, training, True)

    def _set(
        self, context: Context, values: Sequence[Tensor], layers: list[Any], training: bool
    ) -> None:
        # Replacing ``data`` leaves the values that the backward pass will need untouched.
        for parameter, value in zip(context.weights, values, strict=True):
            parameter.data = value
        for layer in layers:
            layer.training = training
        self._torch.clear_autocast_cache()

    def cosine(self, a: Tensor, b: Tensor) -> Tensor:
        return self._torch.cosine_similarity(a.flatten(1), b.flatten(1), eps=1e-6)

    def softplus(self, values: Tensor) -> Tensor:
        return self._torch.nn.functional.softplus(values).mean()
