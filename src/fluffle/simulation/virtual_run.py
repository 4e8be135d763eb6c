"""Runs an experiment under a virtual clock. A loop of events drives the services of a real run.

The aggregator's service, the messages, the strategies, the turns and the trainers are the same as
in any run. Only time and the transport are simulated. The event loop sets the clock to the time of
the next event, and runs this event. ``fluffle.simulation.clients`` describes the events of a turn.

Events with the same time happen before the aggregator's timers, and the seed decides which of their
answers arrives first. The result does not depend on which thread trains which client. So the same
file and seed give the same bytes.

Between any two events, the run can save a checkpoint. A training is a function of its inputs, so a
checkpoint has only the inputs of the trainings in flight.
"""

from __future__ import annotations

import logging
import threading
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from fluffle.aggregator.coordinator.coordinator import Coordinator
from fluffle.aggregator.leader import Leader
from fluffle.aggregator.ledger.strategy_cache import PREFIX
from fluffle.aggregator.run_context import RunContext
from fluffle.aggregator.service import AggregatorService
from fluffle.aggregator.strategies.extras import is_built_in
from fluffle.aggregator.strategies.methods.balanced.earlier import retired_formula
from fluffle.base.sizes import MIB
from fluffle.broker.embedded import EmbeddedBroker
from fluffle.executors.interface import RemoteExecutor
from fluffle.helper.service import own_helper
from fluffle.schemas import Experiment, GlobalModel, Plan, Tensors, UserError
from fluffle.schemas.consistency.selection_and_trigger import UNIFORM
from fluffle.schemas.tables.devices import DevicesTable
from fluffle.simulation.checkpoint_format import NotPlain
from fluffle.simulation.checkpoint_schedule import CheckpointSchedule
from fluffle.simulation.checkpoint_state import restore_state, state_of
from fluffle.simulation.checkpoints import Checkpoint, CheckpointMetadata, save
from fluffle.simulation.client_availability import Arrivals
from fluffle.simulation.clients import Clients
from fluffle.simulation.disk_space import check_disk_space
from fluffle.simulation.earlier import convert_clients, convert_formula, convert_waits, newest_model
from fluffle.simulation.evaluations import DueEvaluation, Evaluations
from fluffle.simulation.events import EVENTS, Clock, EventLog, Events
from fluffle.simulation.in_flight import bundles_of, bytes_in_flight
from fluffle.simulation.job_pool import Pool
from fluffle.simulation.jobs import WORKER
from fluffle.simulation.port import DirectPort
from fluffle.simulation.trainings import Trainings
from fluffle.simulation.unsaved_state import UnsavedState
from fluffle.worker.engines.registry import make_trainer
from fluffle.worker.services.client_state_store import ClientStates
from fluffle.worker.services.turn_answers import payload_bytes

if TYPE_CHECKING:
    from fluffle.worker.training.interface import LocalTrainer

_log = logging.getLogger(__name__)

#: The updates of a round often arrive at once, and several cores can add up so many together.
_TOGETHER_BYTES = 64 * MIB


class VirtualRun:
    """Runs one experiment under the virtual clock."""

    def __init__(
        self,
        run: RunContext,
        *,
        slots: int,
        remote: RemoteExecutor | None = None,
        states: ClientStates | None = None,
        trainers: Callable[[Plan], LocalTrainer] = make_trainer,
        checkpoint: Checkpoint | None = None,
        ended_s: float | None = None,
    ) -> None:
        """remote: the processes that train. Default: ``slots`` threads.
        trainers: a function that returns a trainer for each thread. By default, each thread gets a
        new trainer.
        checkpoint, ended_s: as in ``Resumption``.
        """
        self.clock = Clock()
        self.clock.jump(ended_s or 0.0)
        self._has_outdated_checkpoint = ended_s is not None
        experiment = run.experiment
        self._schedule = CheckpointSchedule(experiment, run.pauses)
        self._arrivals = Arrivals(experiment, run.client_names)
        broker = EmbeddedBroker(self.clock)
        self._port = DirectPort(broker)
        #: The run's own helper for secure aggregation, or None. The helper uses random masks, which
        #: do not change the result, because masks cancel in the sum.
        self._helper = own_helper(experiment, broker, run.folder)
        self.service = AggregatorService(
            replace(run, clock="virtual", now=self.clock),
            self._port,
            arrival=self._arrivals.of,
            absent=self._arrivals.absent,
            helper_key=self._helper.public_key if self._helper else None,
        )
        self._experiment = experiment
        #: The number of slots. With a cluster, it is known at the end of the run.
        self.slots = slots
        self._remote = remote
        self._trainers = trainers
        self._events = Events(self.clock)
        self._states = states or ClientStates()
        self._stop = threading.Event()
        self._folder = run.folder
        self._code = run.code
        self._checkpoint = checkpoint
        #: The real time that the run took in earlier starts, up to its checkpoint.
        self.earlier_s = checkpoint.about.wall_s if checkpoint else 0.0
        self._started = time.monotonic()
        #: The total training time of all slots, in real seconds. Set at the end of the run.
        self.busy_s = 0.0
        #: The devices on which the slots have worked. Set at the end of the run.
        self.devices: frozenset[str] = frozenset()

    def stop(self) -> None:
        """Save a checkpoint soon, and stop. Any thread may call this method."""
        self._stop.set()
        if self._remote is not None:
            self._remote.stop_waiting()

    def run(self) -> str:
        """Run the experiment to its end. Returns "finished", "failed", "aborted" or "stopped"."""
        with ExitStack() as stack:
            stack.callback(self._states.close)
            if self._helper is not None:
                stack.callback(self._helper.close)
            self._port.lead(0.0)
            self.service.begin(restored=self._checkpoint is not None)
            stack.callback(self.service.close)
            self._event_log = EventLog(self._folder / EVENTS, self.clock)
            stack.callback(self._event_log.close)
            pool = Pool(self._trainers, self.slots, remote=self._remote)
            stack.callback(self._close, pool)
            self._populate(pool)
            if self._checkpoint is not None:
                self._restore(self._checkpoint)
            else:
                self._process_due_work()
            if self._has_outdated_checkpoint and self.service.leader is not None:
                self._save(self.service.leader)
            self._loop(pool)
            if pool.lost is not None and self.service.outcome is None:
                raise pool.lost
        return self.service.outcome or "stopped"

    def _populate(self, pool: Pool) -> None:
        """Make the clients and the evaluator, which use this pool."""
        coordinator = self.service.coordinator
        needs_values = self._experiment.aggregation.keep_updates or not is_built_in(
            self._experiment
        )
        trainings = Trainings(
            pool,
            self._states,
            measures=self._experiment.admission.norm_factor > 0,
            takes_rows=bool(coordinator and coordinator.buffer.takes_rows and not needs_values),
        )
        seed = self._experiment.experiment.seed
        self._clients = Clients(
            self._events,
            trainings,
            self._event_log,
            patience_s=self._experiment.longest_turn_s,
            submit=self._port.submit,
            lost=self.service.record_lost,
            meanwhile=self._do_idle_work,
            at_work=self._at_work,
            tie_seed=seed,
        )
        self._evaluations = Evaluations(
            self._events,
            trainings,
            self._event_log,
            submit=self._port.submit,
            next_timer=lambda: self.service.call_at,
        )
        self._arrivals.watch(self._clients, self.service)
        if coordinator is not None:
            self._own_state = UnsavedState(coordinator, self._code)
            coordinator.hold_several_per_client()
            coordinator.buffer.together_bytes = _TOGETHER_BYTES

    def _close(self, pool: Pool) -> None:
        pool.close()
        self.busy_s = pool.busy_s
        self.slots = pool.slots
        self.devices = pool.reports.devices

    # ---- the loop

    def _loop(self, pool: Pool) -> None:
        has_checked_disk = False
        while (leader := self.service.leader) is not None and leader.outcome is None:
            if not has_checked_disk:
                has_checked_disk = check_disk_space(leader.coordinator, self._folder, self._states)
            stops = self._stop.is_set() or pool.lost is not None
            if leader.coordinator.phase == "running" and (stops or self._is_due(leader)):
                can_continue = self._save(leader)
                if can_continue and self._schedule.pauses_at(leader.coordinator.version):
                    return
            if stops:
                return
            if self._advance():
                self._process_due_work()

    def _advance(self) -> bool:
        """Set the clock to the time of the next event or timer, and run the event. Returns whether
        the aggregator has work to do now.
        """
        timer = self.service.call_at
        due = self._events.next_at
        if due <= timer and due < float("inf"):
            self._events.advance()
            return bool(self._port.answers)
        if timer == float("inf"):
            raise UserError(
                "the run cannot continue: no client will be available again "
                "(devices.availability), and there is no deadline"
            )
        self.clock.jump(timer)
        return True

    def _process_due_work(self) -> None:
        """Handle all messages, timers, new turns and models that are due now."""
        before = self._clients.model
        busy = True
        while busy:
            while self._pump():
                pass
            model = self._port.model
            evaluation = None
            if model is not None and model is not self._clients.model:
                evaluation = self._begin_version(model)
            busy = bool(self._port.turns)
            while self._port.turns:
                self._clients.take(self._port.turns.popleft())
            # The turns start first, so their clients train while the loop waits for the evaluation.
            if evaluation is not None:
                self._evaluations.schedule(evaluation)
        coordinator = self.service.coordinator
        if self._clients.model is not before and coordinator and not self._port.answers:
            self._clients.needed_states.drop_others(coordinator)

    def _begin_version(self, model: GlobalModel) -> DueEvaluation | None:
        """Give a new model to the clients. If an evaluation is due, begin it, and return it."""
        facts = {"version": model.version, "updates": model.updates, "final": model.final}
        self._event_log.note("version", **facts)
        self._clients.give(model)
        due = self._evaluations.begin(model)
        if due is not None:
            self.service.record_announcement(WORKER, model.version)
        return due

    def _do_idle_work(self) -> None:
        """The run must now wait for a training. Meanwhile, do work that can be done at any time."""
        self._event_log.write()
        if self.service.coordinator is not None:
            self.service.coordinator.buffer.work_ahead()

    def _at_work(self, client: str, until: float, examples: int) -> None:
        coordinator = self.service.coordinator
        if coordinator is not None and coordinator.experiment.awaits_trainings:
            coordinator.on_work(client, until, examples)

    def _pump(self) -> bool:
        """Let the services do one step of their work. Returns False if nothing is due."""
        if self._helper is not None:
            return self.service.pump(0.0) or self._helper.pump(0.0)
        due = self._port.answers or self.service.call_at <= self.clock.now
        return bool(due) and self.service.pump(0.0)

    # ---- checkpoints

    def _parts(self, leader: Leader) -> dict[str, object]:
        """Returns the objects that have the run's state, by name."""
        return {
            "clock": self.clock,
            "leader": leader,
            "arrivals": self._arrivals,
            "clients": self._clients,
            "evaluations": self._evaluations,
        }

    def _is_due(self, leader: Leader) -> bool:
        coordinator = leader.coordinator

        def size() -> int:
            of_clients = self._states.size(coordinator.run.run_id)
            in_flight = bytes_in_flight(self._events.subjects())
            return payload_bytes(coordinator.buffer.state) + of_clients + in_flight

        next_at = min(self._events.next_at, leader.call_at)
        return self._schedule.is_due(coordinator.version, next_at, size)

    def _save(self, leader: Leader) -> bool:
        """Save a checkpoint. Returns whether a later start can continue from it."""
        began = time.monotonic()
        coordinator = leader.coordinator
        model = self._clients.model
        assert model is not None
        coordinator.buffer.sum_up()  # the sums are smaller than the updates
        self._event_log.flush()
        subjects = self._events.subjects()
        value: dict[str, object] = {
            "events": subjects,
            "bundles": bundles_of(subjects),
            "answers": [delivery.envelope.message() for delivery in self._port.answers],
        }
        about = CheckpointMetadata(
            run_id=model.run.run_id,
            experiment=coordinator.experiment.model_dump_json(exclude_none=True),
            version=coordinator.version,
            virtual_s=self.clock.now,
            wall_s=self.earlier_s + began - self._started,
            own_state=self._own_state.changed_attribute() or self._clients.trainings.own_state,
            has_waited=coordinator.has_waited,
        )
        constants = coordinator.run, coordinator.plan
        try:
            self.service.flush()  # first, because files replace large arrays of the state
            value["parts"] = {name: state_of(part) for name, part in self._parts(leader).items()}
            save(self._folder, about, value, self._states, constants, _cached(coordinator))
        except (OSError, UserError, NotPlain) as error:
            _log.warning(
                f"The simulation has not saved a checkpoint of version {about.version} ({error}). "
                "After a stop, it will repeat the work since its last checkpoint."
            )
            return False
        finally:
            self._schedule.saved(time.monotonic() - began)
        return about.own_state is None

    def _restore(self, checkpoint: Checkpoint) -> None:
        leader = self.service.leader
        assert leader is not None
        coordinator = leader.coordinator
        # Stored messages get the epoch of this start, and a plan with the present paths.
        constants = coordinator.run, coordinator.plan
        is_retired = retired_formula(checkpoint.experiment) is not None
        # The ledger has dropped what a retired formula remembered.
        cached = defaultdict(lambda: np.zeros(0)) if is_retired else _cached(coordinator)
        value = checkpoint.load(self._states, constants, cached)
        self._clients.needed_states.restored(coordinator.run.run_id)
        convert_waits(coordinator, value["parts"]["leader"]["coordinator"])
        convert_clients(coordinator, value["parts"]["leader"]["coordinator"])
        if is_retired:
            convert_formula(coordinator, value["parts"], checkpoint.about.virtual_s)
        for name, part in self._parts(leader).items():
            restore_state(part, value["parts"][name])
        assert self._clients.model is not None
        leader.resume(newest_model(coordinator, self._clients.model))
        for subject in value["events"]:
            if isinstance(subject, DueEvaluation):
                self._evaluations.resume(subject)
            else:
                self._clients.resume(subject)
        for size, turns in value["bundles"]:
            self._clients.regroup(turns, size)
        for answer in value["answers"]:
            self._port.submit(answer)
        if is_retired:
            self._process_due_work()


def _cached(coordinator: Coordinator) -> Tensors:
    """Returns the strategy's arrays for each client that the ledger has in files, from which a new
    coordinator gets them. A user's strategy may have replaced its arrays since the last version.
    """
    state = coordinator.buffer.state if is_built_in(coordinator.experiment) else {}
    return {key: array for key, array in state.items() if key.startswith(PREFIX)}


def check_deadline_comes(experiment: Experiment) -> None:
    """Raises: UserError if clients whose turns take no time would train for ever at time 0."""
    participation = experiment.participation
    clients_never_wait = (
        participation.mode == "concurrent"
        and participation.selection == UNIFORM
        and not (participation.once_per_version or experiment.secure_aggregation)
        and is_built_in(experiment)
    )
    if clients_never_wait and experiment.aggregation.trigger == "deadline":
        raise UserError(
            "aggregation.trigger = 'deadline' waits for a time that never comes, because trainings "
            "take no virtual time. Set devices.seconds_per_example, or use the real clock."
        )


def takes_time(experiment: Experiment) -> bool:
    """Returns whether virtual time can pass at all. Virtual time passes only if devices take time
    or clients pause.
    """
    devices = (experiment.devices or DevicesTable()).with_preset
    rates = (devices.download_bytes_per_s, devices.upload_bytes_per_s, devices.hardware)
    seconds = (
        devices.delay_s,
        devices.client_delays_s,
        devices.seconds_per_example,
        devices.latency_s,
    )
    waits = devices.availability not in (None, "always") or devices.dropout
    pauses = experiment.participation.pause_s[1] > 0
    return bool(any(rates) or any(seconds) or waits or pauses)
