"""The optimizer of a client, with optional schedules for the learning rate, and with a state that
the client may keep between turns.
"""

import math
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import tensorflow as tf

from fluffle.schemas import Tensors
from fluffle.schemas.tables.learning_rate_schedules import Cosine, Linear, Schedule, StepDecay
from fluffle.schemas.tables.training import TrainingTable
from fluffle.schemas.tensors import group, named
from fluffle.worker.engines.tensorflow import optimizers
from fluffle.worker.engines.tensorflow.gpu import counter
from fluffle.worker.training.interface import Job
from fluffle.worker.training.seeds import Purpose, optimizer_group
from fluffle.worker.type_aliases import Gradient, Tensor, Variable


class LocalOptimizer:
    """The optimizer with which clients train. This optimizer applies the schedules of the learning
    rate. If the plan keeps the optimizer's state, the optimizer continues from the client's earlier
    state.
    """

    def __init__(
        self,
        table: TrainingTable,
        variables: Sequence[Variable],
        changed: Callable[[Sequence[Gradient]], Sequence[Gradient]],
    ) -> None:
        """changed: returns the gradients as the client's algorithm has changed them."""
        self._table = table
        self._changed = changed
        self._keeps = table.optimizer_state == "keep"
        self._inner = optimizers.make(table, variables)
        self._begins: list[Variable] = []
        if self._keeps:
            first = [tf.convert_to_tensor(v) for v in self._inner.variables]
            self._first = [value.numpy() for value in first]
            self._begins = [tf.Variable(value, trainable=False) for value in first]
        self._step = counter()
        self._of_version = tf.Variable(1.0, trainable=False)

    @property
    def variables(self) -> list[Variable]:
        """All variables of the optimizer."""
        return [*self._inner.variables, *self._begins, self._step, self._of_version]

    def begin(self, job: Job, purpose: Purpose) -> None:
        """Prepare a client's training, before the compiled loop starts.

        purpose: identifies the training within the turn, because some algorithms train twice.
        """
        if self._table.version_schedule is not None:
            self.use_rate(self._table.rate, job.version)
        if self._keeps:
            kept: Sequence[Any] = group(optimizer_group(purpose), job.state or {}) or self._first
            for variable, value in zip(self._begins, kept, strict=True):
                variable.assign(value)

    def use_rate(self, rate: float, version: int) -> None:
        """Let a training of this version use this rate in place of ``training.learning_rate``."""
        schedule = self._table.version_schedule
        self._of_version.assign(rate / self._table.rate * (schedule.at(version) if schedule else 1))

    def kept(self, purpose: Purpose) -> Tensors:
        """Returns the optimizer's state after the training. The client keeps this state for its
        next training.
        """
        if not self._keeps:
            return {}
        return named(optimizer_group(purpose), [np.asarray(v) for v in self._inner.variables])

    def reset(self) -> None:
        """Set the optimizer's state to the start of a training. This code is compiled."""
        self._inner.reset()
        for place, value in enumerate(self._begins):
            if place not in self._inner.copies:  # copies keep this version's weights
                self._inner.variables[place].assign(value)
        self._step.assign(0)

    def scaled(self, loss: Tensor) -> Tensor:
        """Returns the loss whose gradients ``apply`` takes. This code is compiled."""
        return loss

    def apply(self, gradients: Sequence[Gradient]) -> None:
        """Apply one step with the learning rate from the schedules. This code is compiled.

        gradients: one for each weight, None if the loss does not depend on it.
        """
        table = self._table
        if table.local_schedule or table.version_schedule or table.learning_rate == "auto":
            rate = table.rate * self._of_version
            if table.local_schedule is not None:
                rate *= factor(table.local_schedule, tf.cast(self._step, tf.float32))
                self._step.assign_add(1)
            self._inner.learning_rate = rate
        self._inner.apply(self._changed(gradients))

    def finish(self) -> None:
        """Finish a training after its last step, for example by averaging weights. This code is
        compiled.
        """
        self._inner.finish()


def factor(schedule: Schedule, t: Tensor) -> Tensor:
    """Returns the factor by which the schedule multiplies the learning rate at step ``t``. The
    function computes ``schedule.at(t)`` for a tensor ``t``.
    """
    after = t - schedule.warmup
    value: Tensor = tf.constant(1.0)
    match schedule:
        case Cosine(over=over, floor=floor):
            cosine = tf.cos(math.pi * tf.minimum(1.0, after / over))
            value = floor + (1 - floor) * (1 + cosine) / 2
        case Linear(over=over, floor=floor):
            value = floor + (1 - floor) * (1 - tf.minimum(1.0, after / over))
        case StepDecay(every=every, factor=each):
            value = tf.pow(each, tf.floor(after / every))
    return tf.where(after < 0, (t + 1) / max(1, schedule.warmup), value)
