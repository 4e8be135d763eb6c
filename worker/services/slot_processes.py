"""Lets the slots of a worker train in other processes, if their engine needs this.

A slot stays a thread, which talks to the broker and keeps the clients' states. Only the training
goes to a process. If the processes cannot train the task, the threads take turns instead, with one
trainer. An evaluator in the same process uses this trainer too, so the process holds one model.
"""

import logging
import os
import secrets
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from fluffle.base.logs import silence_logger
from fluffle.executors.errors import AtBreakpoint, Broken
from fluffle.executors.interface import RemoteExecutor
from fluffle.schemas import Plan, Tensors, UserError
from fluffle.schemas.metadata.provenance import DataDescription
from fluffle.schemas.tensors import Spec, spec, spec_mismatch
from fluffle.worker.engines.plan_cache import PlanCache
from fluffle.worker.engines.process_capacity import process_capacity
from fluffle.worker.engines.registry import engine_for, make_slot_trainer, make_trainer
from fluffle.worker.services.job_slot import (
    JobReport,
    JobReports,
    Trainers,
    capture_breakpoints,
    open_slot,
    run_job,
)
from fluffle.worker.services.process_set_up import processes_with_task
from fluffle.worker.services.step_file import steps_in, writing_steps
from fluffle.worker.tasks import registry
from fluffle.worker.tasks.data_description import describe
from fluffle.worker.training.interface import ALL, Job, LocalTrainer, Scope, Stop, TrainingResult
from fluffle.worker.training.interrupt import TrainingStopped, poll_for_stop
from fluffle.worker.training.progress import count_steps

_log = logging.getLogger(__name__)

#: The metrics of a version, and the number of examples.
_Measured = tuple[dict[str, float], int]


@dataclass(frozen=True)
class _Base:
    """What all trainings from one version have in common. A process receives it once."""

    plan: Plan
    tensors: Tensors


class SlotProcesses:
    """The processes that a worker's slots share. They start with the first training of a plan, and
    serve only this plan. Thread-safe.
    """

    def __init__(self, count: int, serves_evaluator: bool = False, delay_s: float = 0.0) -> None:
        """count: the most processes. With 1, the slots train in this process.
        serves_evaluator: whether the run's evaluator uses ``evaluators_trainer``. If not, it may
            need room on the GPU.
        delay_s: as in ``RemoteExecutor``. The slots train in this process until another answers.
        """
        self._count = count
        self._serves_evaluator = serves_evaluator
        self._delay_s = delay_s
        self._reports = JobReports()
        self._here = PlanCache(make_slot_trainer)
        self._turn_here = threading.Lock()
        self._is_abandoned = False
        #: Guards all that follows.
        self._lock = threading.Lock()
        #: The base of the newest training; None before a plan's first training.
        self._base: _Base | None = None
        #: None if the slots must train this plan themselves.
        self._executor: RemoteExecutor | None = None
        #: The first answer of processes that start with a delay.
        self._awaited: Future[int] | None = None

    @property
    def devices(self) -> frozenset[str]:
        """The devices on which the processes have trained."""
        return self._reports.devices

    def trainer(self, plan: Plan) -> LocalTrainer:
        """Returns the trainer of one slot."""
        if not engine_for(plan).needs_own_process:
            return make_slot_trainer(plan)
        if self._count > 1:
            return ProcessTrainer(plan, self)
        with self.here(plan):  # to build the model is no part of the first training's time
            return SharedTrainer(plan, self)

    def evaluators_trainer(self, plan: Plan) -> LocalTrainer:
        """Returns the trainer of an evaluator in this process."""
        return self.trainer(plan) if engine_for(plan).needs_own_process else make_trainer(plan)

    def train(self, plan: Plan, base: Tensors, job: Job, stop: Stop) -> TrainingResult | None:
        """As ``LocalTrainer.train``. Returns None if this process must do the training."""
        if stop():
            raise TrainingStopped  # start no processes for a run that has just ended
        if trained := self._train_meanwhile(plan, base, job, stop):
            return trained
        # A process that trains reads no messages, so it looks for this file.
        stop_file = Path(tempfile.gettempdir(), f"fluffle-stop-{secrets.token_hex(16)}")
        step_file = Path(tempfile.gettempdir(), f"fluffle-steps-{secrets.token_hex(16)}")
        try:
            future = self._submit(plan, base, partial(_train, job, stop_file, step_file))
            if future is None:
                return None
            started = time.perf_counter()
            with poll_for_stop(stop, stop_file.touch), count_steps(partial(steps_in, step_file)):
                done = future.result()
        except Broken:
            if self._is_abandoned:
                raise TrainingStopped from None
            with self._lock:
                if self._is_responsive():
                    raise  # this client's training ends every process that tries it
            return None
        finally:
            stop_file.unlink(missing_ok=True)
            step_file.unlink(missing_ok=True)
        if (trained := self._result_of(done)) is not None:
            # For a simulated device, the wait for a process counts.
            trained.seconds = time.perf_counter() - started
        return trained

    def evaluate(self, plan: Plan, weights: Tensors, scope: Scope) -> _Measured:
        """As ``LocalTrainer.evaluate``. On a CPU, this process measures, because trainings may
        wait for the others. On a GPU, its model would take the room of one of them.
        """
        if engine_for(plan).gpu_name() is not None:
            with suppress(Broken):  # the next training finds out whether any process works
                if measured := self._evaluate_on_gpu(plan, weights, scope):
                    return measured
        return self._evaluate_here(plan, weights, scope)

    @contextmanager
    def here(self, plan: Plan) -> Iterator[LocalTrainer]:
        """Lends the one trainer of this process. Slots that take turns need only one model."""
        with count_steps(lambda: None):
            self._turn_here.acquire()
        try:
            yield self._here.of(plan)
        finally:
            self._turn_here.release()

    def abandon(self) -> None:
        """End the processes for good, without waiting for their trainings."""
        self._is_abandoned = True
        if (executor := self._executor) is not None:
            executor.shutdown(cancel_futures=True)

    def close(self) -> None:
        """Wait for the trainings in progress, and end the processes. A later training starts new
        ones.
        """
        if self._is_abandoned:  # a training that hangs may hold the locks
            return
        with self._lock, self._turn_here:
            self._end()
            self._here.clear()

    def _train_meanwhile(
        self, plan: Plan, base: Tensors, job: Job, stop: Stop
    ) -> TrainingResult | None:
        """Train here while no process is ready. Returns None as soon as one is, so that the other
        slots do not wait for the end of a long training.
        """
        with self._lock:
            self._serve(plan, base)
            awaited = self._awaited
        if awaited is None or awaited.done():
            return None
        try:
            return SharedTrainer(plan, self).train(base, job, lambda: stop() or awaited.done())
        except TrainingStopped:
            if stop() or self._is_abandoned:
                raise
            return None

    def _submit(
        self, plan: Plan, tensors: Tensors, train: Callable[[_Base, Trainers], TrainingResult]
    ) -> Future[JobReport[TrainingResult]] | None:
        with self._lock:
            base = self._serve(plan, tensors)
            if self._executor is None:
                return None
            return self._executor.submit(run_job, partial(train, base))

    def _evaluate_on_gpu(self, plan: Plan, weights: Tensors, scope: Scope) -> _Measured | None:
        with self._lock:  # processes must not start while this one takes its room on the GPU
            if self._executor is None or self._base is None or self._base.plan != plan:
                return self._evaluate_here(plan, weights, scope)
            # Only an ArrayTask reads the clients' states, which stay in this process.
            job = partial(_evaluate, plan, weights, replace(scope, state_of=None))
            future = self._executor.submit(run_job, job)
        return self._result_of(future.result())

    def _evaluate_here(self, plan: Plan, weights: Tensors, scope: Scope) -> _Measured:
        with self.here(plan) as trainer:
            return trainer.evaluate(weights, scope)

    def _result_of[T](self, done: JobReport[T]) -> T | None:
        self._reports.take(done)
        if isinstance(done.error, AtBreakpoint):  # this process has the terminal or the notebook
            return None
        if done.error is not None:
            raise done.error
        return done.result

    # ---- with the lock

    def _serve(self, plan: Plan, tensors: Tensors) -> _Base:
        if self._base is None or self._base.plan != plan:
            self._end()
            self._start(plan)
        if self._base is None or self._base.tensors is not tensors:
            self._base = _Base(plan, tensors)
        return self._base

    def _start(self, plan: Plan) -> None:
        """Start the processes. Without a delay, wait for the first. Raises: UserError for a faulty
        task.
        """
        with self._turn_here:
            weights = spec(self._here.of(plan).initial())  # this process reports a task's mistakes
            self._here.clear()
            room = process_capacity(engine_for(plan), evaluates_here=not self._serves_evaluator)
        count = min(self._count, room)
        if not count:
            warn_no_processes("the memory has no room for another process")
            return
        try:
            self._executor = processes_with_task(
                plan,
                _trainers_classes(plan),
                describe(registry.load_task(plan), DataDescription()),
                then=partial(_open_slot, plan, weights),
                processes=count,
                common=(_Base,),
            )
        except UserError as error:
            warn_no_processes(error)
        if self._executor is not None and self._delay_s:
            self._executor.delay_s = self._delay_s
            self._awaited = self._executor.submit(os.getpid)
        elif self._is_responsive():
            _log.info(f"The slots train in {count} processes.")

    def _is_responsive(self) -> bool:
        """Returns whether a process answers. If none can, the slots take turns from now on."""
        if self._executor is None:
            return False
        try:
            self._executor.submit(os.getpid).result()
        except Broken as error:
            warn_no_processes(error)
            self._executor.shutdown(cancel_futures=True)
            self._executor = None
        return self._executor is not None

    def _end(self) -> None:
        if self._executor is not None:
            are_unused = self._awaited is not None and not self._awaited.done()
            self._executor.shutdown(cancel_futures=are_unused)
        self._executor = self._awaited = None
        self._base = None
        self._reports.forget_warnings()


class SharedTrainer(LocalTrainer):
    """A ``LocalTrainer`` for threads that take turns with the one trainer of this process."""

    def __init__(self, plan: Plan, processes: SlotProcesses) -> None:
        self._plan = plan
        self._processes = processes

    def initial(self) -> Tensors:
        """As ``LocalTrainer.initial``."""
        with self._processes.here(self._plan) as trainer:
            return trainer.initial()

    def train(self, base: Tensors, job: Job, stop: Stop | None = None) -> TrainingResult:
        """As ``LocalTrainer.train``."""
        started = time.perf_counter()
        with self._processes.here(self._plan) as trainer:
            trained = trainer.train(base, job, stop)
        trained.seconds = time.perf_counter() - started  # as in a process, the wait counts
        return trained

    def evaluate(self, weights: Tensors, scope: Scope = ALL) -> _Measured:
        """As ``LocalTrainer.evaluate``."""
        return self._processes.evaluate(self._plan, weights, scope)


class ProcessTrainer(SharedTrainer):
    """A slot's ``LocalTrainer`` that trains in the worker's processes."""

    def train(self, base: Tensors, job: Job, stop: Stop | None = None) -> TrainingResult:
        """As ``LocalTrainer.train``."""
        trained = self._processes.train(self._plan, base, job, stop or (lambda: False))
        return super().train(base, job, stop) if trained is None else trained


def _trainers_classes(plan: Plan) -> list[str]:
    """Returns the names of the classes that a trainer loads."""
    local = registry.get_local_task().task
    task = plan.task.name if local is None else os.path.abspath(local)
    return [task, plan.partition.kind, plan.training.algorithm or ""]


def warn_no_processes(why: UserError | str) -> None:
    """Tell the user why the slots cannot train in processes."""
    _log.warning(f"The slots train one after the other, and use only one core: {why}")


# ---- in the other processes


def _open_slot(plan: Plan, weights: Spec) -> None:
    """weights: those of the worker's own model."""
    with silence_logger(logging.getLogger("fluffle")), capture_breakpoints():
        trainer = make_slot_trainer(plan)
    if wrong := spec_mismatch(spec(trainer.initial()), weights):
        raise UserError(
            f"model() returns another model there ({wrong}). Make settings such as the default "
            "dtype inside model()."
        )
    open_slot(lambda plan: trainer, is_elsewhere=True)


def _train(
    job: Job, stop_file: Path, step_file: Path, base: _Base, trainers: Trainers
) -> TrainingResult:
    with writing_steps(step_file):
        return trainers.of(base.plan).train(base.tensors, job, stop_file.exists)


def _evaluate(plan: Plan, weights: Tensors, scope: Scope, trainers: Trainers) -> _Measured:
    return trainers.of(plan).evaluate(weights, scope)
