"""Carries out the actions of a turn (``fluffle.worker.services.turn``) in real time, with one
compiled trainer.
"""

import logging
import math
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import numpy as np

from fluffle.base.errors import describe, reraise_if_fatal
from fluffle.base.memory import release_memory
from fluffle.broker import Delivery
from fluffle.broker.tracing import Span
from fluffle.schemas import (
    Assignment,
    ClientFailed,
    ClientUpdate,
    GlobalModel,
    Plan,
    RunStamp,
    Tensors,
)
from fluffle.schemas.messages import ModelNotice, model_order
from fluffle.schemas.weights.rounded_model import as_received
from fluffle.worker.engines.gpu_faults import (
    UnusableGpu,
    check_error,
    lasting_error,
    memory_error,
    too_small,
)
from fluffle.worker.engines.plan_cache import PlanCache
from fluffle.worker.services import turn as steps
from fluffle.worker.services.downloads import Downloads
from fluffle.worker.services.model_receiver import report_cannot_join
from fluffle.worker.services.simulated_devices import SimulatedDevices
from fluffle.worker.services.slot_context import SlotContext
from fluffle.worker.services.state_transfer import StateTransfer, TurnOutdated
from fluffle.worker.services.submodel_training import train_turn
from fluffle.worker.services.turn_answers import (
    failed_update,
    initial_update,
    make_update,
    passed_turn,
    payload_bytes,
)
from fluffle.worker.services.unchanged_weights import warn_if_unchanged, why_unchanged
from fluffle.worker.services.uploads import Uploads
from fluffle.worker.tasks.registry import load_task
from fluffle.worker.training.interface import LocalTrainer
from fluffle.worker.training.interrupt import TrainingStopped
from fluffle.worker.training.progress import WorkPhase, beat, begin_phase

_log = logging.getLogger(__name__)

_LOOK_UP_S = 0.5
#: At this interval, in seconds, a paused slot checks whether its run is still active.
_PAUSE_LOOK_UP_S = 2.0
#: At this interval, in seconds, the training of a simulated device checks whether its base version
#: is still useful.
_STOP_LOOK_UP_S = 0.5


@dataclass(eq=False)
class SlotTurn:
    """A turn that a slot has begun. It may outlast the slot's next one, while its update leaves."""

    assignment: Assignment
    delivery: Delivery
    #: The turn's span, whose parent is the aggregator's span.
    span: Span
    #: The answer, and the state that it takes to the run.
    answer: ClientUpdate | ClientFailed | None = None
    state: Tensors = field(default_factory=dict)
    #: For how long the simulated client is idle after the turn.
    pause_s: float = 0.0


class TurnRunner:
    """Makes the answers of one slot. The slot sends them."""

    def __init__(
        self, worker: SlotContext, make_trainer: Callable[[Plan], LocalTrainer], uploads: Uploads
    ) -> None:
        self._worker = worker
        self._port = worker.port
        #: Set when the worker should stop.
        self._stop = worker.shutdown.told
        self._news = worker.news
        self._trainers = PlanCache(make_trainer)
        self._tasks = PlanCache(load_task)
        self._on_device = SimulatedDevices().train if worker.simulate_devices else None
        self._states = StateTransfer(worker.port, worker.states, worker.worker_id)
        self._uploads = uploads
        self._downloads = Downloads(worker.port, worker.worker_id, self._stop, worker.threads)
        self._free_since = time.perf_counter()

    def run(self, turn: SlotTurn) -> None:
        """Carry out the turn's actions until it has its answer, or needs none. Raises:
        UnusableGpu.
        """
        assignment = turn.assignment

        def do(step: steps.Action) -> Any:
            match step:
                case steps.InitialiseModel(_, plan):
                    with turn.span.start("initialise"):
                        return self._initialise(assignment, plan)
                case steps.AwaitModel(seen):
                    begin_phase(WorkPhase.DOWNLOAD)
                    with turn.span.start("wait for model"):
                        model = self._fetch(assignment, seen)
                    begin_phase(WorkPhase.LOADING)
                    return model and as_received(model)
                case steps.AwaitDevice(next_start):
                    return self._wait_for_device(next_start, assignment.run)
                case steps.Sleep(seconds):
                    self.wait_simulated(seconds, assignment.run)
                case steps.Begin():
                    pass
                case steps.TrainClient():
                    return self._train(turn, step)
                case steps.Pause(seconds):
                    turn.pause_s = seconds
                case steps.Submit(update):
                    if update.sends == "initial" or not self._is_over(assignment.run):
                        turn.answer = update
                case steps.ReportFailure(error, base_version):
                    turn.answer = self.failure(assignment, base_version, error)

        try:
            steps.drive_turn(steps.turn_actions(assignment, self._on_device), do)
        except UnusableGpu as fault:
            report_cannot_join(self._port, assignment.run, self._worker.worker_id, describe(fault))
            raise

    # ---- steps

    def _initialise(self, assignment: Assignment, plan: Plan) -> ClientUpdate | BaseException:
        try:
            weights = self._trainers.of(plan).initial()
        except BaseException as error:
            check_error(reraise_if_fatal(error))
            if lack := memory_error(error):  # no client's examples can be the cause
                raise too_small(lack) from error
            return error
        return initial_update(assignment, self._worker.worker_id, weights)

    def compile_ahead(self, plan: Plan) -> None:
        """Compile the training while the aggregator publishes version 0. Otherwise, the evaluator
        and the other slots would begin to compile at the same time, and delay the first update.
        """
        try:
            trainer: Any = self._trainers.of(plan)
            if hasattr(trainer, "compile_ahead"):  # JAX compiles for a client's number of examples
                trainer.compile_ahead()
        except BaseException as error:
            reraise_if_fatal(error)  # the first turn reports the problem

    def free_trainer(self) -> None:
        """Give back the memory of an earlier run, as far as the engine allows."""
        if self._trainers.clear():
            self._tasks.clear()
            self._port.drop_download()
            release_memory()

    def _fetch(self, assignment: Assignment, seen: GlobalModel | None) -> GlobalModel | None:
        """Returns the newest model, or the one that was fetched ahead. It has its weights if the
        turn can train it.
        """
        while isinstance(model := self._newer_than(seen), ModelNotice):
            if steps.verdict(assignment, model) != "train":
                break
            with self._worker.turn_limiter.aside(self._port):
                whole = self._downloads.prefetched(assignment) or self._downloads.fetch(model)
            if whole is not None and steps.is_newer(whole, seen):
                return whole
        return model

    def _newer_than(self, seen: GlobalModel | None) -> GlobalModel | None:
        envelope = self._port.newest_model()
        while not self._stop.is_set():
            model = envelope.model() if envelope else None
            if model is not None and steps.is_newer(model, seen):
                return model
            if model is None and envelope is not None:
                self._port.forget_model(envelope)
                envelope = None
            newest = model_order(envelope.headers) if envelope else None
            with self._worker.turn_limiter.aside(self._port):  # turns of other runs may train now
                envelope = self._port.wait_notice(newest, _LOOK_UP_S) or envelope
        return None

    def _wait_for_device(self, next_start: Callable[[float], float], run: RunStamp) -> bool:
        now = self._news.elapsed_s()
        start = next_start(now)
        return start < math.inf and self.wait_simulated(start - now, run)

    def _train(
        self, turn: SlotTurn, step: steps.TrainClient
    ) -> ClientUpdate | BaseException | steps.TooOld | None:
        plan, client = step.model.plan, step.assignment.client
        is_secret = plan.dp_sgd is not None
        try:
            self._worker.gpu.check(plan, self._trainers.of, client)
            trainer = self._trainers.of(plan)
            self._worker.at_work.note_examples(client, self._examples_of(plan, client))
            state = self._states.load(step, partial(self._is_wanted, step.assignment.run))
            stop = partial(self._should_stop, step)
            downloads = self._downloads.beside_training(client, self._news.may_prefetch())
            begin_phase(WorkPhase.TRAINING)
            with downloads, turn.span.start("train", base_version=step.model.version):
                trained = train_turn(trainer, step, state, stop, is_secret)
            if self._news.is_finished(step.assignment):
                raise TrainingStopped  # not every engine can stop, and the state must not be saved
            self._wait_training_time(step.takes_s(trained.examples) - trained.seconds, step.model)
            begin_phase(WorkPhase.ENCODING)
            of_turn = payload_bytes(step.assignment.tensors or {})
            facts = {
                "worker": self._worker.worker_id,
                "slot_s": self._slot_s(),
                "received_bytes": self._worker.take_received() + of_turn,
                "download_s": round(self._downloads.take_seconds(), 3) or None,
                "upload_s": round(self._uploads.last_s, 3) or None,
                "has_secret_noise": is_secret or None,
            }
            warn_if_unchanged(step, why_unchanged(step, trained))
            with turn.span.start("encode"):
                update, kept = make_update(step, trained, state, facts, np.random.default_rng)
                if kept and state is None:  # some tasks with keep_state keep no state
                    self._warn_lost_state(turn)
                    update = update.model_copy(update={"lost_state": "certainly"})
                turn.state = self._states.save(step, kept, payload_bytes(update.tensors))
        except TurnOutdated:
            return None
        except TrainingStopped:
            if self._news.is_finished(step.assignment):
                _log.info(f"another worker has trained client {client} sooner")
                return None
            if self._is_too_old(step.model):  # otherwise the run has ended
                _log.info(
                    f"stopped the training of client {client}: its update from "
                    f"version {step.model.version} would now be too old to count"
                )
            return steps.TooOld()
        except BaseException as error:  # after an error in a task, the worker skips only one turn
            if self._worker.crashes and (line := lasting_error(error)):
                self._worker.crashes.start_afresh(line)
            if not self._worker.gpu.should_pass(plan, client, reraise_if_fatal(error)):
                return error
            _log.info(f"client {client} is left to other workers: {describe(error, 300)}")
            self._worker.shutdown.submit(passed_turn(step.assignment, self._worker.worker_id))
            return None
        self._worker.gpu.trained(plan)
        return update

    def _examples_of(self, plan: Plan, client: str) -> int:
        """Returns 0 if only the training will tell, as for a task that reads its own files."""
        with suppress(Exception):
            return len(self._tasks.of(plan).client_indices(client))
        return 0

    def _is_wanted(self, run: RunStamp) -> bool:
        return not (self._stop.is_set() or self._is_outdated(run))

    def _should_stop(self, step: steps.TrainClient) -> bool:
        base = step.model
        is_finished = self._news.is_finished(step.assignment)
        return is_finished or self._is_too_old(base) or self._is_over(base.run)

    def _wait_training_time(self, seconds: float, base: GlobalModel) -> None:
        """Wait until the training time of the simulated device has passed.

        Raises: TrainingStopped if the base version becomes too old during this time.
        """
        while base.plan.stops_beyond is not None:
            if self._is_too_old(base):
                raise TrainingStopped
            if seconds <= _STOP_LOOK_UP_S or self._stop.is_set():
                break
            self.wait(_STOP_LOOK_UP_S)
            seconds -= _STOP_LOOK_UP_S
        self.wait_simulated(seconds, base.run)

    def _is_too_old(self, base: GlobalModel) -> bool:
        """Returns whether an update from this base version would now be too old to count."""
        newest = None if base.plan.stops_beyond is None else self._port.newest_model()
        if newest is None:
            return False
        run_id = str(newest.headers.get("run_id"))
        version = model_order(newest.headers).version
        return steps.is_too_old(base, run_id, version)

    def _warn_lost_state(self, turn: SlotTurn) -> None:
        client = turn.assignment.client
        if self._is_outdated(turn.assignment.run):
            return  # the client may have trained further turns, which have deleted this state
        _log.warning(
            f"client {client} has trained before, but this worker does not find its state. The "
            "client starts with a new state. If the aggregator's log says that the states stay "
            "at the workers, start all workers with the same --state folder."
        )

    def failure(
        self, assignment: Assignment, base_version: int, error: BaseException
    ) -> ClientFailed:
        """Returns the answer that reports this error, and logs it."""
        failed = failed_update(assignment, self._worker.worker_id, base_version, error)
        # A bad client fails in every version, so the log limits these lines.
        _log.warning(f"client {assignment.client}: {failed.reason}", extra={"kind": "failed"})
        return failed

    def _slot_s(self) -> float:
        now = time.perf_counter()
        passed = now - self._free_since
        self._free_since = now
        return passed

    def _is_over(self, run: RunStamp) -> bool:
        """Returns whether an answer is useless, because this run has ended or has a newer
        leader.
        """
        model = self.newest_model()
        if model is None:
            return False
        same = model.run.run_id == run.run_id
        return (
            model.final if same else steps.leader_sort_key(model.run) > steps.leader_sort_key(run)
        )

    def newest_model(self) -> GlobalModel | None:
        """Returns the newest model or its notice, without a wait."""
        newest = self._port.newest_model()
        return newest.model() if newest else None

    def wait_simulated(self, seconds: float, run: RunStamp) -> bool:
        """Wait for a time that the run's plan defines. Returns False if the run ends or gets a
        newer leader before the time has passed.
        """
        while seconds > 0 and not self._stop.is_set():
            if seconds > _PAUSE_LOOK_UP_S and self._is_outdated(run):
                return False
            self.wait(min(seconds, _PAUSE_LOOK_UP_S))
            seconds -= _PAUSE_LOOK_UP_S
        return True

    def _is_outdated(self, run: RunStamp) -> bool:
        """Returns whether turns of this leader are outdated, because a run has ended or a newer
        leader exists.
        """
        model = self.newest_model()
        return model is not None and (
            model.final or steps.leader_sort_key(model.run) > steps.leader_sort_key(run)
        )

    def wait(self, seconds: float) -> None:
        """Wait, unless the worker stops."""
        if 0 < seconds < math.inf:
            self._stop.wait(min(seconds, threading.TIMEOUT_MAX))
            beat()  # a simulated device is meant to take this time
