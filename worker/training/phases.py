"""Divides a turn into stages. The algorithm's phases define which weights each stage trains."""

import warnings
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

from fluffle.schemas import UserError
from fluffle.worker.training.algorithms.base import Phase
from fluffle.worker.type_aliases import Gradient, Tensor, Variable


@dataclass(frozen=True)
class Stage:
    """Some consecutive epochs of a training. ``still`` lists the weights that do not change in
    these epochs.
    """

    epochs: int
    #: The positions of the unchanged weights, in the order of messages. Trainable weights come
    #: first in this order.
    still: frozenset[int] = frozenset()

    def trained(self, parameters: Sequence[Variable]) -> list[Variable]:
        """Returns the trainable weights that this stage trains."""
        return [v for i, v in enumerate(parameters) if i not in self.still]

    def spread(self, gradients: Sequence[Gradient], parameters: int) -> list[Gradient]:
        """Returns a list with a gradient for each trainable weight. The gradient of a weight that
        does not change is None.
        """
        left = iter(gradients)
        return [None if i in self.still else next(left) for i in range(parameters)]

    @contextmanager
    def untrained_have_no_gradient(self) -> Iterator[None]:
        """Suppress Keras's warning about weights without a gradient, which are intended here."""
        with warnings.catch_warnings():
            if self.still:
                warnings.filterwarnings("ignore", "Gradients do not exist")
            yield

    def held(self, weights: Sequence[Variable]) -> list[tuple[Variable, Tensor]]:
        """Returns the positions and values of unchanged weights, in the graph. Statistics always
        change.
        """
        import tensorflow as tf  # the JAX engine does not need TensorFlow

        return [(v, tf.identity(v.value)) for i, v in enumerate(weights) if i in self.still]


def stages_of(
    phases: Sequence[Phase], epochs: int, groups: Sequence[str] | None, parameters: int
) -> list[Stage]:
    """Returns the stages of a training with this many epochs. In each stage, different weights are
    trained.

    groups: the ``[weights]`` group of each weight. parameters: the number of trainable weights,
    which come first in ``groups``. Raises: UserError if the algorithm's phases do not fit the
    epochs or the groups.
    """
    if not phases:
        return [Stage(epochs)]
    if any(phase.epochs < 1 for phase in phases) or sum(p.epochs for p in phases) != epochs:
        raise UserError(
            f"the phases of the algorithm have {', '.join(str(p.epochs) for p in phases)} epochs, "
            f"but training.epochs = {epochs}. Each phase needs at least one epoch, and the epochs "
            "of all phases together must be training.epochs."
        )
    stages = []
    for phase in phases:
        trained = [i for i, group in enumerate(groups or ()) if group == phase.trains]
        if not any(i < parameters for i in trained):
            raise UserError(
                f"a phase of the algorithm trains the weights in weights.{phase.trains}, but none "
                "of these weights is trainable"
            )
        still = frozenset(range(len(groups or ()))) - frozenset(trained)
        stages.append(Stage(phase.epochs, still))
    return stages
