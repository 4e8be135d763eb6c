"""The interface of client algorithms, which extend the plain local training of a turn.

An algorithm is a small class, whose methods the trainer calls::

    before(turn) ─> given ─┐   NumPy, once a turn: from the client's state and the received tensors
    phases(epochs)                     during tracing: which weights are trained, and when
    loss(model, batch, context)        in the graph, every step; by default the task's loss
    gradients(gradients, context)      in the graph, every step; by default unchanged
    after(turn, local) ─> After        NumPy, once a turn: what is sent, kept and reported

This example is FedProx, with its additional term in the loss::

    class Near(fluffle.Algorithm):
        def __init__(self, mu: float = 0.1) -> None:
            self.mu = mu

        def loss(self, model, batch, context):
            pull = sum(tf.reduce_sum((w - b) ** 2) for w, b in zip(context.weights, context.base))
            return context.task_loss(batch) + self.mu / 2 * pull

An experiment selects the algorithm with ``[training] algorithm = "my_file.py:Near"`` and
``[training.algorithm_parameters]``. A strategy can also require an algorithm. Each trainer has its
own object of the algorithm, and uses it for one client at a time. A client's state is in
``turn.state`` and ``After.keep``, and survives crashes
(``fluffle.worker.services.client_state_store``).
Code is never sent over the network.

An algorithm with ``engines = ("tensorflow", "jax")`` trains on both engines. The ``loss`` and
``gradients`` of such an algorithm must use only arithmetic and ``keras.ops``. These methods must
store nothing in ``self``, because on JAX, all clients of a step share one object. The methods
``before`` and ``after`` may ask the turn for a training or a gradient. Then the method is called
again when the result exists.

With a ``TorchTask``, the methods get an ``nn.Module`` and PyTorch's tensors, and nothing is
compiled. If an algorithm sets ``engines``, they must then include "torch".
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, ClassVar, Literal, NamedTuple

from fluffle.schemas import Plan, Tensors, UserError
from fluffle.schemas.submodel import Submodel
from fluffle.schemas.tensors import NAME, Array, copy_tensors
from fluffle.worker.type_aliases import Gradient, Nested, Tensor, Variable

if TYPE_CHECKING:
    import keras

#: Named lists of arrays. The graph reads a list as ``context["name"]``.
Given = Mapping[str, Sequence[Array]]


#: ``function(model, x, y)`` for a batch, whose inputs have passed the task's ``preprocess``.
OfBatch = Callable[[Any, Nested, Nested], Any]


def _no_examples(weights: Tensors, function: OfBatch) -> list[Any]:
    raise UserError("this turn was made without over_examples")


class Batch(NamedTuple):
    """The examples of one training step, as tensors."""

    x: Nested
    y: Nested
    #: The weight of each example in the loss, if weights differ.
    weight: Tensor = None


class Phase(NamedTuple):
    """A part of a client's training in which only one group of weights is trained.

    Attributes:
        epochs: The number of epochs of this phase.
        trains: "keep" trains the weights that stay with the client (``weights.keep``), and "send"
            trains the weights that are sent.
    """

    epochs: int
    trains: Literal["keep", "send"]


@dataclass(frozen=True)
class Turn:
    """The facts about one client's training, for ``Algorithm.before`` and ``Algorithm.after``.

    Attributes:
        plan: The settings of the run that clients receive.
        client: The client's name.
        base: The weights from which the client trains, and the extras that the strategy has sent.
        state: What the client kept after its last turn. It is empty before the first turn, and None
            if it was lost.
        steps: The number of optimizer steps in the local training.
        local_training: ``local_training(start, given)`` runs another training with this turn's
            settings, but from the weights ``start``. Returns the trained weights.
        full_gradient: ``full_gradient()`` returns the gradient of the mean loss over all of the
            client's examples, at the global model.
        version: The version of the global model from which the client trains. The first version is
            0.
        submodel: If the client trains only a part of the model, this has the positions of this part
            in each of the model's tensors. Otherwise it is None.
        sums: What ``Context.add`` has added up during the training, by name. Only ``after`` gets
            it.
        over_examples: ``over_examples(weights, function)`` calls ``function(model, x, y)`` for each
            batch of the client's examples, as in an evaluation. Returns a list of the results, with
            NumPy arrays.
    """

    plan: Plan
    client: str
    base: Tensors
    state: Tensors | None
    steps: int
    local_training: Callable[[Tensors, Given], Tensors]
    full_gradient: Callable[[], list[Array]]
    version: int = 0
    submodel: Submodel | None = None
    sums: Tensors = field(default_factory=dict)
    over_examples: Callable[[Tensors, OfBatch], list[Any]] = _no_examples

    @property
    def learning_rate(self) -> float:
        """The rate of this turn: ``training.learning_rate`` with ``training.version_schedule``."""
        schedule = self.plan.training.version_schedule
        return self.plan.training.rate * (schedule.at(self.version) if schedule else 1.0)


#: A function that makes a turn from its two functions ``local_training`` and ``full_gradient``.
TurnOf = Callable[[Callable[..., Any], Callable[..., Any]], Turn]


def _cannot_add(name: str, value: Tensor) -> None:
    raise UserError("context.add does not work on JAX. Remove 'jax' from the algorithm's engines.")


def check_shape(name: str, shape: Sequence[int | None], first: Sequence[int | None]) -> None:
    """Raises: UserError unless a value of ``Context.add`` has the same known shape as the first."""
    if None in shape or tuple(shape) != tuple(first):
        raise UserError(
            f"context.add needs the same shape for {name!r} in each batch. Sum over the examples."
        )


@dataclass(frozen=True)
class Context:
    """The values that an algorithm's ``loss`` and ``gradients`` can use while the engine compiles
    them.
    """

    #: The model's trainable variables.
    weights: Sequence[Variable]
    #: ``loss_of(batch, predicted)``: the task's loss, including regularisation.
    loss_of: Callable[[Batch, Nested], Tensor]
    #: Returns the model's output for a batch.
    predict: Callable[[Batch], Nested]
    #: Converts the inputs of a batch to the form that the model needs.
    preprocess: Callable[[Nested], Nested]
    #: Returns the values that the trainable weights had at the start of this training.
    base_of: Callable[[], Sequence[Tensor]]
    #: Returns the tensors that ``Algorithm.before`` returned under a name.
    given: Callable[[str], list[Tensor]]
    #: ``add(name, value)`` adds a tensor of a fixed shape to ``turn.sums[name]``, for ``after``.
    add: Callable[[str, Tensor], None] = _cannot_add

    @property
    def base(self) -> Sequence[Tensor]:
        """The values that the trainable weights had at the start of this training."""
        return self.base_of()

    def __getitem__(self, name: str) -> list[Tensor]:
        """Returns the tensors that ``Algorithm.before`` returned under this name."""
        return self.given(name)

    def task_loss(self, batch: Batch) -> Tensor:
        """Returns the loss of plain training on a batch."""
        return self.loss_of(batch, self.predict(batch))


@dataclass(frozen=True)
class After:
    """What a client sends beside its update and what it keeps, as ``Algorithm.after`` returns it.

    The name of each tensor has a group and a name within this group, such as ``own/count``.

    Attributes:
        send: Arrays and numbers, called extras, that the strategy finds in ``update.tensors``.
        keep: The tensors that the client keeps for its next turn.
        metrics: Numbers that the update reports beside the training's own metrics.
        classify: ``classify(model, x)`` returns the class that the client predicts for each example
            of a batch. The accuracy of the client's own model is then measured with it.
    """

    send: Tensors = field(default_factory=dict)
    keep: Tensors = field(default_factory=dict)
    metrics: Mapping[str, float] = field(default_factory=dict)
    classify: Callable[[Any, Nested], Tensor] | None = None

    def __post_init__(self) -> None:
        # The algorithm may use the same arrays for the next client.
        object.__setattr__(self, "send", copy_tensors(self.send))
        object.__setattr__(self, "keep", copy_tensors(self.keep))


class Algorithm:
    """The base class for your own change to the clients' local training.

    This class trains as usual. A subclass overrides the methods for the steps that it changes.

    Attributes:
        engines: The engines on which the algorithm works.
    """

    engines: ClassVar[Sequence[str]] = ("tensorflow",)

    def before(self, turn: Turn) -> Given:
        """Prepare the arrays that ``loss`` and ``gradients`` need for this client.

        Args:
            turn: The facts about this training.

        Returns:
            A dict whose entries these methods read as ``context[name]``. The names, shapes and
            dtypes must be the same in every turn, because the training loop is compiled.
        """
        return {}

    def phases(self, epochs: int) -> Sequence[Phase]:
        """Divide a training into phases that train different weights. This needs ``weights.keep``.

        Args:
            epochs: The number of epochs of the whole training.

        Returns:
            The phases, whose epochs must add up to ``epochs``. Without phases, all weights are
            trained all the time.
        """
        return ()

    def loss(self, model: keras.Model, batch: Batch, context: Context) -> Tensor:
        """Compute the loss of a batch. This code is compiled.

        Args:
            model: The model that is being trained.
            batch: The examples of this step.
            context: What the training loop provides. For example, ``context.task_loss(batch)`` is
                the usual loss, ``context.weights`` are the trainable weights, and ``context.base``
                are their values at the start of this training.

        Returns:
            The loss, as a scalar tensor.
        """
        return context.task_loss(batch)

    def gradients(self, gradients: Sequence[Gradient], context: Context) -> Sequence[Gradient]:
        """Change the gradients before the optimizer applies them. This code is compiled.

        Args:
            gradients: The gradient of each trainable weight. It is None if the loss does not depend
                on this weight.
            context: As for ``loss``.

        Returns:
            The gradients for the optimizer, in the same order.
        """
        return gradients

    def personal_model(self, kept: Tensors) -> Tensors:
        """Compute the client's own model.

        ``evaluation.by_client`` measures this model, and an export of the client contains it.

        Args:
            kept: The tensors that the client keeps between its turns.

        Returns:
            Weights with the same names as in the global model. By default, the result is empty, and
            clients have no model of their own.
        """
        return {}

    def after(self, turn: Turn, local: Tensors) -> After:
        """Decide what the client sends beside its update, and what it keeps for its next turn.

        Args:
            turn: The facts about this training.
            local: The client's weights after the training.

        Returns:
            An ``After`` with these tensors.
        """
        return After()


def check_names(after: After) -> None:
    """Check the names of tensors that an algorithm wants to send or keep."""
    for name in (*after.send, *after.keep):
        if not NAME.fullmatch(name):
            raise UserError(
                f"after() returns a tensor with the name {name!r}. Write the name as GROUP/NAME, "
                "such as 'own/count'."
            )


def dense(gradient: Gradient) -> Tensor:
    """Returns a gradient as one tensor. For an embedding, an engine may return only the
    gradients of the used rows.
    """
    if getattr(gradient, "is_sparse", False):
        return gradient.to_dense()
    if not hasattr(gradient, "dense_shape"):
        return gradient
    import tensorflow as tf

    return tf.convert_to_tensor(gradient)
