"""Lets the runs of a sweep reuse trainers, so that models are compiled only once.

The compiled training of a task that comes with Fluffle depends on its model, its examples and the
training's settings. Seeds, partitions, devices and the number of clients are passed to the compiled
code, or have no effect on it. If runs differ only in these settings, they reuse one trainer, with
the same results as in separate processes. A user's own task, model or algorithm may read any
setting. So runs with a user's own code build new trainers.
"""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING, Any, TypeGuard, cast

import numpy as np

from fluffle.schemas import Plan
from fluffle.schemas.settings import EvaluationTable
from fluffle.schemas.tables.algorithms import ALGORITHMS
from fluffle.schemas.tables.task_and_partition import PartitionTable
from fluffle.worker.data.nested_arrays import named_leaves
from fluffle.worker.engines.device_choice import use_device
from fluffle.worker.engines.registry import engine_of, make_trainer
from fluffle.worker.tasks.registry import TASKS, load_task
from fluffle.worker.tasks.task import examples_of
from fluffle.worker.training.interface import LocalTrainer

if TYPE_CHECKING:
    from fluffle.worker.training.model_trainer import ModelTrainer


class TrainerPool:
    """Lends trainers to the runs of a sweep, one run at a time, so that their compiled code is
    used again.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        #: These lists have only trainers that another run can use. A trainer holds its compiled
        #: code and the examples, so all other trainers must end with their run.
        self._idle: list[ModelTrainer] = []
        self._lent: list[ModelTrainer] = []
        #: How many trainers were built, and how often a trainer was reused.
        self.built = 0
        self.reused = 0

    def of(self, plan: Plan) -> LocalTrainer:
        """Returns a trainer for this plan. Unless the engine trains clients together, no other
        thread gets this trainer before ``end`` is called.

        Raises: the errors of building a trainer.
        """
        with self._lock:
            shared = [lent for lent in self._lent if engine_of(lent.plan.training).trains_together]
            for candidate in [*shared, *self._idle]:
                if not _takes(candidate, plan):
                    continue
                if candidate in self._idle:
                    self._idle.remove(candidate)
                    candidate.adopt(plan)
                    self.reused += 1
                    self._lent.append(candidate)
                    use_device(engine_of(plan.training))
                return candidate
        trainer = make_trainer(plan)
        with self._lock:
            self.built += 1
            if _can_adopt(trainer) and trainer not in self._lent:
                self._lent.append(trainer)
        return trainer

    def end(self) -> None:
        """Take back the trainers at the end of a run, so that the next run can use them."""
        trainers = [*self._lent, *self._idle]
        limits = [engine_of(trainer.plan.training).idle_trainers for trainer in trainers]
        self._lent = []
        self._idle = trainers[: min(limits, default=0)]


def shape_of(plan: Plan) -> Plan:
    """Returns the plan without the settings that have no effect on the compiled code. Two plans can
    use the same trainer if this function returns equal results for them.
    """
    return plan.model_copy(
        update={
            "seed": 0,
            "partition": PartitionTable(),
            "evaluation": EvaluationTable(),
            "pause_s": (0.0, 0.0),
            "devices": None,
            "residents": None,
            "identity": None,
            "update": None,
            "bits": None,
            "sends": "delta",
            "task": plan.task.model_copy(update={"clients": 0}),
        }
    )


def _can_adopt(trainer: LocalTrainer) -> TypeGuard[ModelTrainer]:
    """Returns whether this trainer can continue with any other plan."""
    if not getattr(trainer, "adopts_plans", False):
        return False
    ours = cast("ModelTrainer", trainer)
    is_built_in = ours.plan.training.algorithm in (None, *ALGORITHMS)
    return is_built_in and type(ours.task) in TASKS.values()


def _takes(trainer: ModelTrainer, plan: Plan) -> bool:
    """Returns whether this trainer can take over the plan with ``adopt``."""
    before = trainer.plan
    task = trainer.task
    if before == plan:
        return True
    if plan.weights is not None or shape_of(before) != shape_of(plan):
        return False
    other = load_task(plan)
    return task is other or all(
        _same_arrays(examples_of(task, part), examples_of(other, part))
        for part in ("dataset", "test")
    )


def _same_arrays(first: Any, second: Any) -> bool:
    pairs = zip(named_leaves(first, ""), named_leaves(second, ""), strict=False)
    return all(
        array is other_array or (name == other_name and np.array_equal(array, other_array))
        for (name, array), (other_name, other_array) in pairs
    )
