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
from fluffle.schemas.algorithms import ALGORITHMS
from fluffle.schemas.data import PartitionTable
from fluffle.schemas.experiment import EvaluationTable
from fluffle.worker.engines.registry import make_trainer
from fluffle.worker.tasks.registry import TASKS, load_task
from fluffle.worker.tasks.structure import named_leaves
from fluffle.worker.tasks.task import examples_of
from fluffle.worker.training.interface import LocalTrainer

if TYPE_CHECKING:
    from fluffle.worker.engines.jax.trainer import JaxTrainer
    from fluffle.worker.engines.tensorflow.trainer import Trainer

    Adopting = Trainer | JaxTrainer

#: The number of unused trainers that are kept for the next run. A trainer on JAX needs more memory,
#: because it has its own copy of the examples, and a program for each size of client.
_IDLE, _IDLE_ON_JAX = 8, 3
#: The modules of the trainers that can adopt another plan.
_MODULES = ("fluffle.worker.engines.tensorflow.trainer", "fluffle.worker.engines.jax.trainer")


class Trainers:
    """Lends trainers to the runs of a sweep, one run at a time, so that their compiled code is
    used again.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        #: These lists have only trainers that another run can use. A trainer holds its compiled
        #: code and the examples, so all other trainers must end with their run.
        self._idle: list[Adopting] = []
        self._lent: list[Adopting] = []
        #: How many trainers were built, and how often a trainer was reused.
        self.built = self.reused = 0

    def of(self, plan: Plan) -> LocalTrainer:
        """Returns a trainer for this plan. On TensorFlow, no other thread gets this trainer
        before ``end`` is called.

        Raises: the errors of building a trainer.
        """
        with self._lock:
            # All threads share one trainer on JAX.
            free = [*filter(_is_on_jax, self._lent), *self._idle]
            if found := next((one for one in free if _takes(one, plan)), None):
                if found in self._idle:
                    self._idle.remove(found)
                    found.adopt(plan)
                    self.reused += 1
                    self._lent.append(found)
                return found
        trainer = make_trainer(plan)
        with self._lock:
            self.built += 1
            if _can_adopt(trainer) and trainer not in self._lent:
                self._lent.append(trainer)
        return trainer

    def end(self) -> None:
        """Take back the trainers at the end of a run, so that the next run can use them."""
        idle, self._lent = [*self._lent, *self._idle], []
        self._idle = idle[: _IDLE_ON_JAX if any(map(_is_on_jax, idle)) else _IDLE]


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


def _can_adopt(trainer: LocalTrainer) -> TypeGuard[Adopting]:
    """Returns whether this trainer can continue with any other plan."""
    if type(trainer).__module__ not in _MODULES:
        return False
    ours = cast("Adopting", trainer)
    is_built_in = ours.plan.training.algorithm in (None, *ALGORITHMS)
    return is_built_in and type(ours.task) in TASKS.values()


def _is_on_jax(trainer: Adopting) -> bool:
    return trainer.plan.training.engine == "jax"


def _takes(trainer: Adopting, plan: Plan) -> bool:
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
