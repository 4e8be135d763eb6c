"""Lets the runs of a sweep reuse trainers, so that models are compiled only once.

The compiled training of a task that comes with Fluffle depends on its model, its examples and the
training's settings. Seeds, partitions, devices and the number of clients are passed to the compiled
code, or have no effect on it. If runs differ only in these settings, they reuse one trainer, with
the same results as in separate processes. A user's own task, model or algorithm may read any
setting. So runs with a user's own code build new trainers.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, TypeGuard, cast

import numpy as np

from fluffle.schemas import Plan
from fluffle.schemas.algorithms import ALGORITHMS
from fluffle.schemas.data import PartitionTable
from fluffle.schemas.experiment import EvaluationTable
from fluffle.worker.tasks.registry import TASKS, load_task
from fluffle.worker.tasks.structure import named_leaves
from fluffle.worker.tasks.task import examples_of
from fluffle.worker.training.per_plan import make_trainer
from fluffle.worker.training.trained import LocalTrainer

if TYPE_CHECKING:
    from fluffle.worker.training.trainer import Trainer

#: The number of unused trainers that are kept for the next run.
_IDLE = 8
_MODULE = "fluffle.worker.training.trainer"


class Trainers:
    """Lends trainers to the runs of a sweep, one run at a time, so that their compiled code is
    used again.
    """

    def __init__(self, make: Callable[[Plan], LocalTrainer] = make_trainer) -> None:
        self._make = make
        self._idle: list[Trainer] = []
        self._lent: list[LocalTrainer] = []
        #: How many trainers were built, and how often a trainer was reused.
        self.built = self.reused = 0

    def of(self, plan: Plan) -> LocalTrainer:
        """Returns a trainer for this plan. No other thread gets this trainer before ``end`` is
        called.

        Raises: the errors of building a trainer.
        """
        for idle in list(self._idle):
            if _takes(idle, plan):
                try:
                    self._idle.remove(idle)
                except ValueError:  # another thread has taken this trainer
                    continue
                idle.adopt(plan)
                self.reused += 1
                self._lent.append(idle)
                return idle
        trainer = self._make(plan)
        self.built += 1
        self._lent.append(trainer)
        return trainer

    def end(self) -> None:
        """Take back all trainers at the end of a run. Keeps only those that another run can use,
        because a trainer holds its compiled code and a copy of the examples.
        """
        self._idle = [*filter(_can_adopt, self._lent), *self._idle][:_IDLE]
        self._lent = []


def shape_of(plan: Plan) -> Plan:
    """Returns the plan without the settings that have no effect on the compiled code. Two plans can
    use the same trainer if this function returns equal results for them.
    """
    return plan.model_copy(
        update={
            **{"seed": 0, "partition": PartitionTable(), "evaluation": EvaluationTable()},
            **{"pause_s": (0.0, 0.0), "devices": None, "residents": None, "identity": None},
            **{"update": None, "sends": "delta"},
            "task": plan.task.model_copy(update={"clients": 0}),
        }
    )


def _can_adopt(trainer: LocalTrainer) -> TypeGuard[Trainer]:
    """Returns whether this trainer can continue with any other plan."""
    if type(trainer).__module__ != _MODULE:  # other trainers have no method ``adopt``
        return False
    ours = cast("Trainer", trainer)
    is_built_in = ours.plan.training.algorithm in (None, *ALGORITHMS)
    return is_built_in and type(ours.task) in TASKS.values()


def _takes(trainer: Trainer, plan: Plan) -> bool:
    """Returns whether this trainer can take over the plan with ``adopt``."""
    before, task = trainer.plan, trainer.task
    if before == plan:
        return True
    if plan.weights is not None or shape_of(before) != shape_of(plan):
        return False
    other = load_task(plan)
    return task is other or all(
        _same_arrays(examples_of(task, part), examples_of(other, part))
        for part in ("dataset", "test")
    )


def _same_arrays(one: Any, other: Any) -> bool:
    pairs = zip(named_leaves(one, ""), named_leaves(other, ""), strict=False)
    return all(a is b or (n == m and np.array_equal(a, b)) for (n, a), (m, b) in pairs)
