"""One slot of a worker: a thread that trains turns with one compiled trainer.

The slot runs a turn (``fluffle.worker.services.turn``) in real time, and acks the turn after the
broker has confirmed the answer. If the worker is stopped before there is an answer, the slot does
not ack the turn, and the broker gives the turn to another worker.
"""

from __future__ import annotations

import logging
import math
import sys
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import numpy as np

from fluffle.base.errors import reraise_if_fatal
from fluffle.broker import Delivery, Envelope, MessageTooLarge, WorkerPort
from fluffle.broker.tracing import NOTHING, OFF, Span, Tracing
from fluffle.schemas import (
    Assignment,
    ClientFailed,
    ClientUpdate,
    DecodeError,
    GlobalModel,
    Message,
    NewerSchema,
    Plan,
    RunStamp,
    Tensors,
    UserError,
)
from fluffle.schemas.messages import ModelNotice, model_order
from fluffle.schemas.tables.update_steps import Noise
from fluffle.schemas.weights.rounded_model import as_received
from fluffle.schemas.wire.headers import CHECKS_STATE
from fluffle.worker.engines.plan_cache import PlanCache
from fluffle.worker.engines.registry import make_slot_trainer
from fluffle.worker.services import turn as steps
from fluffle.worker.services.client_state_store import ClientStates
from fluffle.worker.services.heartbeats import Heartbeats
from fluffle.worker.services.model_receiver import download
from fluffle.worker.services.redelivered_turns import RedeliveredTurns
from fluffle.worker.services.shutdown import Shutdown
from fluffle.worker.services.simulated_devices import SimulatedDevices
from fluffle.worker.services.slot_processes import ProcessTrainer
from fluffle.worker.services.state_transfer import StateTransfer, TurnOutdated
from fluffle.worker.services.submodel_training import train_turn
from fluffle.worker.services.turn_answers import (
    failed_update,
    initial_update,
    make_update,
    payload_bytes,
)
from fluffle.worker.services.turn_limiter import TurnLimiter
from fluffle.worker.services.unchanged_weights import warn_if_unchanged, why_unchanged
from fluffle.worker.training.interface import LocalTrainer
from fluffle.worker.training.interrupt import TrainingStopped
from fluffle.worker.training.progress import WorkPhase, beat, begin_phase

_log = logging.getLogger(__name__)

_LOOK_UP_S = 0.5
#: At this interval, in seconds, a resting slot checks whether its run is still active.
_PAUSE_LOOK_UP_S = 2.0
#: At this interval, in seconds, the training of a simulated device checks whether its base version
#: is still useful.
_STOP_LOOK_UP_S = 0.5
#: After repeated failures, a slot rests for ``_REST_S`` to ``_LONGEST_REST_S`` seconds, so that a
#: broken worker does not take all turns.
_REST_S = 0.1
_LONGEST_REST_S = 10.0


@dataclass(frozen=True, kw_only=True)
class SlotContext:
    """The objects that all slots of a worker share."""

    worker_id: str
    port: WorkerPort
    shutdown: Shutdown
    #: Stores the states that clients keep for their next turns. The code that made this object must
    #: close it.
    states: ClientStates = field(default_factory=ClientStates)
    returned: RedeliveredTurns = field(default_factory=RedeliveredTurns)
    at_work: Heartbeats = field(default_factory=Heartbeats)
    #: A function that is called after each turn with the turn's answer, or with None if the answer
    #: was lost or the run had ended.
    on_turn: Callable[[Message | None], None] = lambda answer: None
    #: A function that returns how many bytes of models arrived since its previous call.
    take_received: Callable[[], int] = lambda: 0
    #: Whether to simulate the devices that the plan describes. A run's own workers simulate
    #: devices. On all other workers, a plan cannot switch the simulation on.
    simulate_devices: bool = False
    #: Divides the places for trainings among several runs.
    turn_limiter: TurnLimiter = field(default_factory=lambda: TurnLimiter(sys.maxsize))
    #: Receives the spans of turns that the aggregator traces.
    tracing: Tracing = OFF


class Slot:
    """One slot of a worker. It waits for turns, and trains one client after another until the
    worker stops. Raises: Closed when the connection to the broker is closed.
    """

    def __init__(
        self, worker: SlotContext, make_trainer: Callable[[Plan], LocalTrainer] = make_slot_trainer
    ) -> None:
        self._worker = worker
        self._port = worker.port
        #: Set when the worker should stop.
        self._stop = worker.shutdown.told
        self._trainers = PlanCache(make_trainer)
        self._on_device = SimulatedDevices().train if worker.simulate_devices else None
        self._states = StateTransfer(worker.port, worker.states, worker.worker_id)
        #: The state that the update of the current turn takes to the run.
        self._state_to_send: Tensors = {}
        self._failures = 0
        #: Whether the broker delivered the current turn before.
        self._came_back = False
        #: The current turn's span, whose parent is the aggregator's span.
        self._span: Span = NOTHING
        self._pause_s = 0.0
        self._free_since = time.perf_counter()

    def run(self) -> None:
        """Take turns until the worker stops."""
        while not self._stop.is_set():
            again = self._worker.returned.issued_again()
            delivery = again or self._port.receive_assignment(_LOOK_UP_S)
            if delivery is not None:
                self._handle_delivery(delivery)

    def _handle_delivery(self, delivery: Delivery) -> None:
        try:
            assignment = delivery.envelope.message()
        except NewerSchema as error:
            # Do not ack the turn, so that the broker gives it to a worker that can read it.
            raise UserError(
                f"cannot read a turn ({error}), because this worker is older than its aggregator. "
                "Install the aggregator's release of Fluffle here. Until then, other workers get "
                "the turn."
            ) from None
        except DecodeError as error:
            _log.warning(f"ignored a turn that cannot be read: {error}")
            self._port.ack(delivery)
            return
        if not isinstance(assignment, Assignment):
            self._port.ack(delivery)
            return
        done = self._worker.returned.begin(assignment, delivery)
        if done is not None:
            _log.info(
                f"client {assignment.client}'s turn was delivered again; this worker %s",
                "has already answered this turn" if done else "is already training this turn",
            )
            self._ack(done)
            return
        self._pause_s = 0.0
        self._came_back = delivery.delivery_count > 0
        self._span = self._begin_span(delivery)
        sent = None
        try:
            sent = self._run_tracked_turn(assignment)
        finally:
            self._state_to_send = {}
            self._span.end(sent=sent.type if sent is not None else "nothing")
            deliveries = self._worker.returned.end(assignment, sent is not None)
        if sent is None and self._stop.is_set():
            return  # not acked: the turn returns to the broker
        self._ack(deliveries)
        self._worker.on_turn(sent)
        if assignment.plan is not None:
            self._compile_ahead(assignment.plan)
        self._pause_between_turns(assignment.run)

    def _begin_span(self, delivery: Delivery) -> Span:
        headers = delivery.envelope.headers
        turn = self._worker.tracing.sender_of(headers)
        turn.waited(headers, "assignments", time.time_ns())
        return turn.start("work", worker=self._worker.worker_id, came_back=int(self._came_back))

    def _ack(self, deliveries: list[Delivery]) -> None:
        for delivery in deliveries:
            self._port.ack(delivery)

    def _run_tracked_turn(self, assignment: Assignment) -> Message | None:
        turn_limiter = self._worker.turn_limiter
        if not turn_limiter.enter(self._port, self._stop):
            return None
        try:
            with self._worker.at_work.on(assignment.client):
                return self._run_turn(assignment)
        finally:
            turn_limiter.leave(self._port)

    def _run_turn(self, assignment: Assignment) -> Message | None:
        """Run the turn. Returns the message that was sent, or None if no message was sent."""
        sent: list[Message] = []

        def do(step: steps.Action) -> Any:
            if isinstance(step, steps.Submit | steps.ReportFailure):
                self._worker.returned.answering(assignment)
            match step:
                case steps.InitialiseModel(_, plan):
                    with self._span.start("initialise"):
                        return self._initialise(assignment, plan)
                case steps.AwaitModel(seen):
                    begin_phase(WorkPhase.DOWNLOAD)
                    with self._span.start("wait for model"):
                        model = self._fetch(assignment, seen)
                    begin_phase(WorkPhase.LOADING)
                    return model and as_received(model)
                case steps.AwaitDevice(next_start):
                    return self._wait_for_device(next_start, assignment.run)
                case steps.Sleep(seconds):
                    self._wait_simulated(seconds, assignment.run)
                case steps.Begin():
                    pass
                case steps.TrainClient():
                    return self._train(step)
                case steps.Pause(seconds):
                    self._pause_s = seconds
                case steps.Submit(update):
                    if update.sends == "initial" or not self._is_over(assignment.run):
                        sent.append(self._submit(assignment, update))
                case steps.ReportFailure(error, base_version):
                    sent.append(self._report(assignment, base_version, error))

        steps.drive_turn(steps.turn_actions(assignment, self._on_device), do)
        return sent[0] if sent else None

    # ---- steps

    def _initialise(self, assignment: Assignment, plan: Plan) -> ClientUpdate | BaseException:
        try:
            weights = self._trainers.of(plan).initial()
        except BaseException as error:
            return reraise_if_fatal(error)
        return initial_update(assignment, self._worker.worker_id, weights)

    def _compile_ahead(self, plan: Plan) -> None:
        """Compile the training while the aggregator publishes version 0. Otherwise, the evaluator
        and the other slots would begin to compile at the same time, and delay the first update.
        """
        try:
            trainer: Any = self._trainers.of(plan)
            if hasattr(trainer, "compile_ahead"):  # JAX compiles for a client's number of examples
                trainer.compile_ahead()
        except BaseException as error:
            reraise_if_fatal(error)  # the first turn reports the problem

    def _fetch(self, assignment: Assignment, seen: GlobalModel | None) -> GlobalModel | None:
        """Returns the newest model. It has its weights if the turn can train it."""
        while isinstance(model := self._newer_than(seen), ModelNotice):
            if steps.verdict(assignment, model) != "train":
                break
            with self._worker.turn_limiter.aside(self._port):
                whole = download(model, self._port, self._worker.worker_id, self._stop)
            if whole is not None:
                return whole.model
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
        now = max(0.0, time.time() - run.run_started / 1000)
        start = next_start(now)
        return start < math.inf and self._wait_simulated(start - now, run)

    def _train(self, step: steps.TrainClient) -> ClientUpdate | BaseException | steps.TooOld | None:
        try:
            trainer = self._trainers.of(step.model.plan)
            state = self._states.load(step, partial(self._is_wanted, step.assignment.run))
            if self._came_back and any(isinstance(s, Noise) for s in step.model.plan.update or ()):
                self._warn_noise_again(step.assignment)
            stop = self._stop_condition(trainer, step.model)
            begin_phase(WorkPhase.TRAINING)
            with self._span.start("train", base_version=step.model.version):
                trained = train_turn(trainer, step, state, stop)
            self._wait_training_time(step.takes_s(trained.examples) - trained.seconds, step.model)
            begin_phase(WorkPhase.ENCODING)
            of_turn = payload_bytes(step.assignment.tensors or {})
            facts = {
                "worker": self._worker.worker_id,
                "slot_s": self._slot_s(),
                "received_bytes": self._worker.take_received() + of_turn,
            }
            warn_if_unchanged(step, why_unchanged(step, trained))
            with self._span.start("encode"):
                update, kept = make_update(step, trained, state, facts, np.random.default_rng)
                if kept and state is None:  # some tasks with keep_state keep no state
                    self._warn_lost_state(step.assignment)
                    update = update.model_copy(update={"lost_state": "certainly"})
                self._state_to_send = self._states.save(step, kept, payload_bytes(update.tensors))
        except TurnOutdated:
            return None
        except TrainingStopped:
            if self._is_too_old(step.model):  # otherwise the run has ended
                _log.info(
                    f"stopped the training of client {step.assignment.client}: its update from "
                    f"version {step.model.version} would now be too old to count"
                )
            return steps.TooOld()
        except BaseException as error:  # after an error in a task, the worker skips only one turn
            return reraise_if_fatal(error)
        self._failures = 0
        return update

    def _is_wanted(self, run: RunStamp) -> bool:
        return not (self._stop.is_set() or self._is_outdated(run))

    def _stop_condition(
        self, trainer: LocalTrainer, base: GlobalModel
    ) -> Callable[[], bool] | None:
        """Returns the function that says when a training from this base should stop, if any."""
        if isinstance(trainer, ProcessTrainer):  # many trainings may still wait for a process
            return lambda: self._is_too_old(base) or self._is_over(base.run)
        return None if base.plan.stops_beyond is None else partial(self._is_too_old, base)

    def _wait_training_time(self, seconds: float, base: GlobalModel) -> None:
        """Wait until the training time of the simulated device has passed.

        Raises: TrainingStopped if the base version becomes too old during this time.
        """
        while base.plan.stops_beyond is not None:
            if self._is_too_old(base):
                raise TrainingStopped
            if seconds <= _STOP_LOOK_UP_S or self._stop.is_set():
                break
            self._wait(_STOP_LOOK_UP_S)
            seconds -= _STOP_LOOK_UP_S
        self._wait_simulated(seconds, base.run)

    def _is_too_old(self, base: GlobalModel) -> bool:
        """Returns whether an update from this base version would now be too old to count."""
        newest = self._port.newest_model()
        if newest is None:
            return False
        run_id = str(newest.headers.get("run_id"))
        version = model_order(newest.headers).version
        return steps.is_too_old(base, run_id, version)

    def _warn_noise_again(self, assignment: Assignment) -> None:
        _log.warning(
            f"The broker delivered the turn of client {assignment.client} again, so the client "
            "trains again with new noise. If both updates arrive, they reveal more about the "
            "client's data than one update."
        )

    def _warn_lost_state(self, assignment: Assignment) -> None:
        client = assignment.client
        if self._came_back or self._is_outdated(assignment.run):
            # The client may have trained several further turns, so this turn's state may already be
            # deleted.
            _log.info(
                f"The broker delivered the turn of client {client} again. The client may have "
                "answered this turn before"
            )
            return
        _log.warning(
            f"client {client} has trained before, but this worker does not find its state. The "
            "client starts with a new state. If the aggregator's log says that the states stay "
            "at the workers, start all workers with the same --state folder."
        )

    def _submit(self, assignment: Assignment, update: ClientUpdate) -> Message:
        """Send the update. If the update is too large, send a failure instead. Returns the message
        that was sent.
        """
        try:
            self._send(update.model_copy(update={"tensors": update.tensors | self._state_to_send}))
        except MessageTooLarge as error:
            return self._report(assignment, 0, error)
        return update

    def _report(
        self, assignment: Assignment, base_version: int, error: BaseException
    ) -> ClientFailed:
        self._failures += 1
        failed = failed_update(assignment, self._worker.worker_id, base_version, error)
        # A bad client fails in every version, so the log limits these lines.
        _log.warning(f"client {assignment.client}: {failed.reason}", extra={"kind": "failed"})
        self._send(failed)
        return failed

    def _send(self, message: Message) -> None:
        with self._span.start("submit") as span:
            headers = {**span.headers()}
            if isinstance(message, ClientUpdate) and message.after:
                headers[CHECKS_STATE] = 1
            self._worker.shutdown.submit(Envelope.of(message, headers))

    def _slot_s(self) -> float:
        now = time.perf_counter()
        passed = now - self._free_since
        self._free_since = now
        return passed

    def _is_over(self, run: RunStamp) -> bool:
        """Returns whether an answer is useless, because this run has ended or has a newer
        leader.
        """
        model = self._newest_model()
        if model is None:
            return False
        same = model.run.run_id == run.run_id
        return (
            model.final if same else steps.leader_sort_key(model.run) > steps.leader_sort_key(run)
        )

    def _newest_model(self) -> GlobalModel | None:
        newest = self._port.newest_model()
        return newest.model() if newest else None

    def _pause_between_turns(self, run: RunStamp) -> None:
        """Wait between two turns if trainings have failed, or if the plan sets a pause."""
        rest = 0.0
        # A single failure is probably the client's. Workers that simulate a run together have the
        # same code and data, so another one would fail too.
        if self._failures > 1 and not self._worker.simulate_devices:
            rest = min(_LONGEST_REST_S, _REST_S * 2 ** min(self._failures, 16))
        self._wait(rest)
        self._wait_simulated(self._pause_s - rest, run)

    def _wait_simulated(self, seconds: float, run: RunStamp) -> bool:
        """Wait for a time that the run's plan defines. Returns False if the run ends or gets a
        newer leader before the time has passed.
        """
        while seconds > 0 and not self._stop.is_set():
            if seconds > _PAUSE_LOOK_UP_S and self._is_outdated(run):
                return False
            self._wait(min(seconds, _PAUSE_LOOK_UP_S))
            seconds -= _PAUSE_LOOK_UP_S
        return True

    def _is_outdated(self, run: RunStamp) -> bool:
        """Returns whether turns of this leader are outdated, because a run has ended or a newer
        leader exists.
        """
        model = self._newest_model()
        return model is not None and (
            model.final or steps.leader_sort_key(model.run) > steps.leader_sort_key(run)
        )

    def _wait(self, seconds: float) -> None:
        if 0 < seconds < math.inf:
            self._stop.wait(min(seconds, threading.TIMEOUT_MAX))
            beat()  # a simulated device is meant to take this time
