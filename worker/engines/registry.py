"""Chooses the trainer for a plan, and keeps it until the plan changes."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import TYPE_CHECKING, Generic, TypeVar

from fluffle.schemas import Plan, UserError
from fluffle.worker.checks.dry_run import try_once
from fluffle.worker.engines.arrays import ArrayTrainer
from fluffle.worker.engines.jax.gathered import BundlingTrainer
from fluffle.worker.engines.runtime import check_engine
from fluffle.worker.tasks.arrays import ArrayTask
from fluffle.worker.tasks.registry import load_task
from fluffle.worker.tasks.task import StreamedTask, Task
from fluffle.worker.training.interface import LocalTrainer

if TYPE_CHECKING:
    from fluffle.worker.engines.jax.trainer import JaxTrainer

T = TypeVar("T")

#: With this lock, only the first thread that needs TensorFlow imports it, and all other threads
#: wait.
_IMPORTING = threading.Lock()


class PerPlan(Generic[T]):
    """Creates an object, such as a trainer, for a plan. As long as the plan stays the same, the
    same object is used again.
    """

    def __init__(self, make: Callable[[Plan], T]) -> None:
        self._make = make
        self._made: tuple[Plan, Task | None, T] | None = None

    def of(self, plan: Plan, task: Task | None = None) -> T:
        """Returns the object for this plan. Makes a new object only if the plan or the task has
        changed since the last call.

        Raises: the errors of ``make``.
        """
        made = self._made
        if made is not None and made[1] is task and (made[0] is plan or made[0] == plan):
            return made[2]
        made = self._made = None  # free the old object before making a new one
        thing = self._make(plan)
        self._made = (plan, task, thing)
        return thing


def _new_on_jax(plan: Plan) -> JaxTrainer:
    from fluffle.worker.engines.jax.trainer import JaxTrainer

    return JaxTrainer(plan)


#: All threads of the process share one trainer and its compiled programs. If a notebook cell
#: was changed after a run, the next run can have an equal plan, but another task. Therefore, a
#: trainer is used again only for the same task object.
_on_jax = PerPlan(_new_on_jax)


def jax_trainer(plan: Plan) -> JaxTrainer:
    """Returns the trainer on JAX for this plan, which all threads of the process share."""
    check_engine(plan.training.engine)
    with _IMPORTING:
        return _on_jax.of(plan, load_task(plan))


def make_trainer(plan: Plan) -> LocalTrainer:
    """Returns a trainer for this plan. Imports TensorFlow or JAX only if the task needs this
    engine.
    """
    if plan.training.engine == "jax":
        return jax_trainer(plan)
    check_engine(plan.training.engine)
    task = load_task(plan)
    if plan.training.steps and isinstance(task, ArrayTask | StreamedTask):
        raise UserError(
            "training.steps needs a Keras model with examples in memory. Set training.epochs "
            "instead."
        )
    if isinstance(task, ArrayTask):
        return ArrayTrainer(plan)
    with _IMPORTING:
        from fluffle.worker.engines.tensorflow.own_step import OwnStepTrainer
        from fluffle.worker.engines.tensorflow.streamed import StreamingTrainer
        from fluffle.worker.engines.tensorflow.trainer import Trainer
    streams = isinstance(task, StreamedTask)
    if streams and (plan.asks or plan.training.algorithm not in (None, "fedprox")):
        what = plan.training.algorithm or "scaffold and fednova"
        raise UserError(
            f"{what} cannot train a StreamedTask, because its examples are not in memory"
        )
    trainer = StreamingTrainer(plan) if streams else Trainer(plan)
    return OwnStepTrainer(plan) if trainer.has_own_steps else trainer


#: Like ``_on_jax``, but clients of several threads are trained together in one step.
_gathering = PerPlan(lambda plan: BundlingTrainer(_on_jax.of(plan, load_task(plan))))


def make_slot_trainer(plan: Plan) -> LocalTrainer:
    """Returns a trainer for one slot of a worker. If the plan has lanes, clients of several
    slots are trained together.
    """
    trainer = make_tried_trainer(plan)
    if plan.training.engine != "jax" or (plan.training.lanes or 1) == 1:
        return trainer
    with _IMPORTING:
        return _gathering.of(plan, load_task(plan))


def make_tried_trainer(plan: Plan) -> LocalTrainer:
    """Returns a trainer for this plan. If the plan's task comes from a file, first tries the task
    once, so that errors have a clear message.
    """
    trainer = make_trainer(plan)
    if plan.training.engine != "jax":
        try_once(load_task(plan))
    return trainer
