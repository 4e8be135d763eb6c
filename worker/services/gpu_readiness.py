"""Keeps a worker whose GPU cannot train from failing clients.

A worker learns the plan only with its first turn, and tries one step before it trains. If the GPU
is at fault, the worker ends without an answer, and the broker takes the turn back.

A task with its own training code is not tried, so its errors decide. Until a training has
succeeded, the worker passes each turn for which the GPU's memory was too small. When such a turn
comes round again, either the GPU is too small, or this client is too large.
"""

import threading
from collections.abc import Callable
from dataclasses import dataclass, field

from fluffle.schemas import Plan
from fluffle.worker.engines.gpu_check import TRIED_CLIENTS, check_gpu
from fluffle.worker.engines.gpu_faults import UnusableGpu, check_error, memory_error, too_small
from fluffle.worker.engines.plan_cache import PlanCache
from fluffle.worker.training.interface import LocalTrainer
from fluffle.worker.training.progress import count_steps

#: After so many clients, a worker does not wait for a turn to come round again.
_MAX_PASSED = 8


@dataclass
class _Known:
    """What the worker knows about its GPU with one plan."""

    is_checked: bool = False
    has_trained: bool = False
    fault: UnusableGpu | None = None
    #: The clients for which the memory was too small.
    passed: set[str] = field(default_factory=set)


class GpuReadiness:
    """All slots of a worker share one object. Thread-safe."""

    def __init__(self) -> None:
        self._known = PlanCache(lambda plan: _Known())
        self._lock = threading.Lock()

    def check(self, plan: Plan, trainer_of: Callable[[Plan], LocalTrainer], client: str) -> None:
        """Call ``check_gpu`` once for each plan. The other slots wait, and take no memory."""
        with count_steps(lambda: None):
            self._lock.acquire()
        try:
            known = self._known.of(plan)
            if not known.is_checked:
                known.is_checked = True
                known.has_trained = check_gpu(plan, trainer_of, client)
        except UnusableGpu as fault:
            known.fault = fault
        finally:
            self._lock.release()
        if known.fault is not None:
            raise known.fault

    def trained(self, plan: Plan) -> None:
        """Note that a training has succeeded."""
        with self._lock:
            self._known.of(plan).has_trained = True

    def should_pass(self, plan: Plan, client: str, error: BaseException) -> bool:
        """Returns whether the turn that has raised this error goes back without a failure. Raises:
        UnusableGpu.
        """
        with self._lock:
            known = self._known.of(plan)
            if known.has_trained:
                return False
            check_error(error)
            if not (lack := memory_error(error)):
                return False
            if client not in known.passed and len(known.passed) < _MAX_PASSED:
                known.passed.add(client)
                return True
            if len(known.passed) >= min(TRIED_CLIENTS, plan.task.clients):
                raise too_small(lack) from error
            return False
