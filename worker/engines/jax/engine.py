"""The JAX engine as the registry knows it: keeps the trainer that all threads share."""

from __future__ import annotations

import os
from importlib.util import find_spec
from typing import TYPE_CHECKING

from fluffle.base.cores import cores
from fluffle.schemas import Experiment, Plan, UserError
from fluffle.worker.checks.clients import check_clients
from fluffle.worker.engines.interface import IMPORTING
from fluffle.worker.engines.keras_engine import KerasEngine
from fluffle.worker.engines.nvidia_driver import OLDEST_DRIVERS
from fluffle.worker.engines.plan_cache import PlanCache
from fluffle.worker.tasks.registry import load_task, users_code
from fluffle.worker.tasks.task import Task
from fluffle.worker.training.bundles import BundlingTrainer
from fluffle.worker.training.interface import LocalTrainer

if TYPE_CHECKING:
    from fluffle.worker.engines.jax.trainer import JaxTrainer


class JaxEngine(KerasEngine):
    """One step trains several clients together."""

    name = "jax"
    title = "JAX"
    extra = "jax"
    may_use_tensorflow = False
    # A trainer has its own copy of the examples, and a program for each size of client.
    idle_trainers = 3

    def __init__(self) -> None:
        #: If a notebook cell was changed after a run, the next run can have an equal plan, but
        #: another task. Therefore, a trainer is used again only for the same task object.
        self._trainer = PlanCache(_new_trainer)
        self._for_slots = PlanCache(self._new_bundling_trainer)

    def configure(self) -> None:
        one_core = "--xla_cpu_multi_thread_eigen=false"
        os.environ["XLA_FLAGS"] = f"{os.environ.get('XLA_FLAGS', '')} {one_core}".strip()
        # By default, the first process on a GPU takes three quarters of its memory.
        os.environ.setdefault("XLA_PYTHON_CLIENT_PREALLOCATE", "false")

    def gpu_name(self) -> str | None:
        with IMPORTING:
            import jax
        device = jax.devices()[0]
        return None if device.platform == "cpu" else str(device.device_kind)

    def why_no_gpu(self) -> str:
        if platforms := os.environ.get("JAX_PLATFORMS"):
            return f"JAX_PLATFORMS={platforms} forbids it. Remove this variable."
        return "JAX cannot load CUDA. Run pip install 'jax[cuda12]', and check NVIDIA's driver."

    def cuda_version(self) -> int | None:
        return min(
            (cuda for cuda in OLDEST_DRIVERS if find_spec(f"jax_cuda{cuda}_plugin")), default=None
        )

    def other_build(self, cuda: int, capability: int) -> str:
        if cuda not in OLDEST_DRIVERS or cuda >= (self.cuda_version() or 0):
            return ""
        plugin = f"jax-cuda{self.cuda_version()}"
        return f"pip uninstall {plugin}-plugin {plugin}-pjrt && pip install 'jax[cuda{cuda}]'"

    def check(self, task: Task, experiment: Experiment) -> None:
        self.check_process()
        plan = Plan.of(experiment, "delta", code=task.code_dir)
        with users_code(task):
            from fluffle.worker.engines.jax import dry_run

            dry_run.check(task, experiment, self.make_trainer(plan))
        check_clients(task, experiment)

    def check_for_auto(self, plan: Plan) -> None:
        from fluffle.worker.engines.jax.support_checks import check_algorithm, is_slower
        from fluffle.worker.training.algorithms.registry import algorithm_of
        from fluffle.worker.training.keras.building import new_model

        check_algorithm(plan, algorithm_of(plan))
        if is_slower(new_model(load_task(plan))):
            raise UserError("TensorFlow is faster for this model's depthwise convolutions")

    def make_trainer(self, plan: Plan) -> JaxTrainer:
        with IMPORTING:
            return self._trainer.of(plan, load_task(plan))

    def make_slot_trainer(self, plan: Plan) -> LocalTrainer:
        """If the plan has lanes, clients of several slots are trained together."""
        if (plan.training.lanes or 1) == 1:
            return self.make_trainer(plan)
        with IMPORTING:
            return self._for_slots.of(plan, load_task(plan))

    def _new_bundling_trainer(self, plan: Plan) -> BundlingTrainer:
        from fluffle.worker.engines.jax.lanes import on_cpu

        trainer = self._trainer.of(plan, load_task(plan))
        trainer.fills_lanes = True
        # While a GPU computes one bundle, the results of another one are copied to the host.
        return BundlingTrainer(trainer, at_once=cores() if on_cpu() else 2)


def _new_trainer(plan: Plan) -> JaxTrainer:
    from fluffle.worker.engines.jax.trainer import JaxTrainer

    return JaxTrainer(plan)
