"""Simulates clients under the virtual clock. Events drive the clients' turns, and a pool of slots
does the training.

Each turn (``fluffle.worker.services.turn``) has its own time, which can be later than the virtual
clock. A wait in the turn increases only the turn's time. An event is scheduled when the turn needs
a message, or the result of a training::

    assigned ─(pause, availability)─> event: the turn fetches the newest model, its base
       begin ─(download)─(training)─> event: the loop waits for the real result here
     trained ─(upload)─> event: sent to the aggregator
    a newer version makes the base too old ─> the training stops, and the turn continues now
    lost turns end in an event "lost", without real training, because no result is needed

A checkpoint cannot store a turn's generator. It stores the replies that the generator has received.
With the same replies, a new generator reaches the same action.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import lru_cache, partial
from hashlib import blake2b
from math import inf
from typing import TYPE_CHECKING, Any

from fluffle.base.checkpoint_fields import saved_fields
from fluffle.base.errors import reraise_if_fatal
from fluffle.executors.errors import Broken
from fluffle.schemas import (
    Assignment,
    ClientFailed,
    ClientUpdate,
    GlobalModel,
    Message,
    Plan,
    UserError,
)
from fluffle.schemas.codec import encoded_size
from fluffle.schemas.transforms import has_varying_size
from fluffle.schemas.weights.model_differences import DownloadSizes
from fluffle.schemas.weights.rounded_model import as_received, is_rounded
from fluffle.simulation.events import EventLog, Events
from fluffle.simulation.in_flight import InFlight, Running
from fluffle.simulation.jobs import WORKER, InitialJob, TurnStart
from fluffle.simulation.state_cleanup import NeededStates
from fluffle.simulation.training_errors import note_training
from fluffle.simulation.trainings import Trainings
from fluffle.worker.devices import DeviceOutcome
from fluffle.worker.engines.plan_cache import PlanCache
from fluffle.worker.services.simulated_devices import SimulatedDevices, download_bytes, finish_time
from fluffle.worker.services.turn import (
    Action,
    Actions,
    AwaitDevice,
    AwaitModel,
    Begin,
    InitialiseModel,
    Pause,
    ReportFailure,
    Sleep,
    Submit,
    TooOld,
    TrainClient,
    base_of,
    is_newer,
    is_too_old,
    turn_actions,
)
from fluffle.worker.services.turn_answers import (
    failed_update,
    payload_bytes,
    save_state,
    upload_bytes,
)
from fluffle.worker.tasks.registry import load_task, users_code
from fluffle.worker.tasks.task import StreamedTask
from fluffle.worker.tasks.usable_client import first_usable_client

if TYPE_CHECKING:
    from fluffle.worker.tasks.task import Task


class Clients:
    """Simulates all clients of a run under the virtual clock."""

    SAVED = saved_fields("model", "_free_at", "_training", "_devices", "_downloads")

    def __init__(
        self,
        events: Events,
        trainings: Trainings,
        log: EventLog,
        *,
        patience_s: float,
        submit: Callable[[Message], None],
        lost: Callable[[str, int, int], None],
        meanwhile: Callable[[], None],
        at_work: Callable[[str, float, int], None],
        tie_seed: int,
    ) -> None:
        """patience_s: an assignment expires after this time in its queue.
        lost: a function that is called for each turn without an update, with the reason, and with
            the numbers of bytes that the client sent and received.
        meanwhile: a function that is called before the run waits for a training.
        at_work: is told until when a client works on its turn, and its examples or 0.
        tie_seed: decides the order of simultaneous answers.
        """
        self._events = events
        self._pool = trainings.pool
        self._log = log
        self._states = trainings.states
        self.needed_states = NeededStates(trainings.states)
        self._patience_s = patience_s
        self._submit = submit
        self._tell_lost = lost
        self._meanwhile = meanwhile
        self._at_work = at_work
        self._tie_seed = tie_seed
        self._devices = SimulatedDevices()
        self._downloads = DownloadSizes()
        self.trainings = trainings
        self._counts = PlanCache(_counting)
        #: The time when each client's device is free again. A device does one turn at a time.
        self._free_at: dict[str, float] = {}
        #: The trainings in progress that a newer version may stop. The key is the client.
        self._training: dict[str, InFlight] = {}
        #: The newest model; None before version 0.
        self.model: GlobalModel | None = None
        #: The last model with which a device began a turn, and the numbers of bytes that a client
        #: downloads and uploads for this model.
        self._sized: tuple[GlobalModel, tuple[int, int]] | None = None
        #: The last model that was rounded: exact, and as clients get it.
        self._fetched: tuple[GlobalModel, GlobalModel] | None = None

    def free_at(self, client: str) -> float:
        """Returns the virtual time when the client has finished all its turns."""
        return self._free_at.get(client, 0.0)

    def busy(self, now: float) -> list[str]:
        """Returns the clients that finish a turn after this time."""
        return [client for client, free_at in self._free_at.items() if free_at > now]

    def give(self, model: GlobalModel) -> None:
        """Keep the newer model, and stop trainings whose base version is now too old."""
        if model.plan.bits == "auto":
            self._fetched = model, as_received(self._downloads.add(model, self.model))
        self.model = model
        self._pool.result_bytes = self._pool.result_bytes or payload_bytes(model.tensors)
        for client in [c for c in self._training if self.will_stop(c, model.version)]:
            turn = self._training.pop(client)
            at_work = turn.running
            assert at_work is not None
            turn.running = None
            self._events.cancel(at_work.event)
            at_work.training.abandon()
            turn.at = self._free_at[client] = self._events.now
            if turn.begun is not None:
                self._tell_lost("stopped", 0, turn.begun.download)
                turn.begun = None
            version = at_work.base.version
            number = turn.assignment.turn
            self._log.note("stopped", client=client, turn=number, version=version)
            turn.replies.clear()  # the turn fetches a model, as at its beginning
            self._advance_turn(turn, TooOld())

    def will_stop(self, client: str, version: int) -> bool:
        """Returns True if the client must stop its training: this new version makes the training's
        base version too old.
        """
        turn = self._training.get(client)
        if turn is None or turn.running is None:
            return False
        return is_too_old(turn.running.base, turn.assignment.run.run_id, version)

    def take(self, assignment: Message) -> None:
        """Begin the turn that this message issues, at the present virtual time."""
        assert isinstance(assignment, Assignment)
        turn = InFlight(assignment, self._events.now, self._devices.lost_before(assignment))
        self.needed_states.began(turn)
        turn.actions = self._actions_of(turn)
        self._advance_turn(turn, None)

    def resume(self, turn: InFlight) -> None:
        """Schedule the event for which a turn from a checkpoint waits."""
        if not turn.replies:
            self._end(turn)
            return
        self.needed_states.began(turn)
        turn.actions = self._actions_of(turn)
        action = next(turn.actions)
        for reply in turn.replies[1:]:
            action = turn.actions.send(reply)
        self._wait_for(turn, action)

    def regroup(self, turns: Sequence[InFlight], size: int) -> None:
        """Let resumed turns train together as they did before. See ``bundles_of``."""
        members = [turn.running.training.member for turn in turns if turn.running]
        self.trainings.bundles.regroup(members, size)

    def _actions_of(self, turn: InFlight) -> Actions:
        return turn_actions(
            turn.assignment, partial(self._devices.train, lost_before=turn.lost_before)
        )

    def _advance_turn(self, turn: InFlight, reply: Any) -> None:
        """Carry out a turn's actions until the next event or the end of the turn."""
        while True:
            turn.replies.append(reply)
            try:
                action = turn.actions.send(reply)
            except StopIteration:
                turn.replies.clear()
                self._end(turn)
                return
            reply = None
            # ``match`` with classes is slower than these comparisons.
            if isinstance(action, AwaitModel):  # a model always arrives before its turns
                if self.model is not None and is_newer(self.model, action.seen):
                    reply = self._as_received(self.model)
            elif isinstance(action, Sleep):
                turn.wait(action.seconds)
            elif isinstance(action, Pause):
                pass  # ``_begin`` has already reserved this time
            elif isinstance(action, AwaitDevice):
                start = action.next_start(max(turn.at, self.free_at(turn.assignment.client)))
                if start < turn.at + self._patience_s:
                    turn.at = start
                    self._wait_for(turn, action)
                    return
                reply = False  # the turn expires in the queue
            elif isinstance(action, Begin):
                reply = self._begin(turn, action.model, action.outcome)
            elif isinstance(action, TrainClient):
                count = self._counts.of(action.model.plan)
                try:
                    examples = count(turn.assignment.client)
                except UserError as error:  # an error in a task ends one turn, not the run
                    note_training(turn.assignment.client, error)
                    reply = error
                    continue
                turn.wait(action.takes_s(examples))
                if action.needed:
                    self._train(turn, action, examples)
                    if action.model.plan.stops_beyond is not None:
                        self._training[turn.assignment.client] = turn
                    return
            elif isinstance(action, InitialiseModel) or self._is_early(turn):
                self._wait_for(turn, action)
                return
            else:  # the answer is due now and no other event is, so it needs no event
                self._answer(turn, action)

    def _is_early(self, turn: InFlight) -> bool:
        """Returns whether other events must happen before the turn's answer."""
        return turn.waited and not self._events.is_next(turn.at)

    def _wait_for(self, turn: InFlight, action: Action) -> None:
        """Schedule the event that answers this action, at the time that the turn has reached."""
        if isinstance(action, Submit | ReportFailure):
            answer = partial(self._answer, turn, action)
            self._schedule_action(turn, answer, self._rank(turn, is_answer=True))
        elif isinstance(action, TrainClient):
            self._train(turn, action, self._counts.of(action.model.plan)(turn.assignment.client))
        elif isinstance(action, InitialiseModel):
            self._initialise(turn, action)
        else:
            assert isinstance(action, AwaitDevice)
            self._schedule_action(turn, lambda: True)

    def _schedule_action(self, turn: InFlight, reply: Callable[[], Any], rank: float = inf) -> int:
        """Schedule the turn's next action, which gets this reply. Returns the event's number."""
        turn.waited = False
        return self._events.at(turn.at, lambda: self._advance_turn(turn, reply()), turn, rank)

    def _rank(self, turn: InFlight, is_answer: bool) -> float:
        """At one moment, all trainings end first, and then their answers arrive in a random order.

        In a fixed order, equally fast clients would each keep one staleness. Turns that take no
        time stay in order, because later ones could overtake them for ever.
        """
        if turn.begun is None or turn.at <= turn.begun.at:
            return inf
        if not is_answer:
            return -inf
        key = f"{self._tie_seed} {turn.assignment.turn}".encode()
        return int.from_bytes(blake2b(key, digest_size=6).digest())

    # ---- actions

    def _begin(self, turn: InFlight, model: GlobalModel, outcome: DeviceOutcome) -> int:
        """Start the turn on its device. Returns the size of its download."""
        client = turn.assignment.client
        number = turn.assignment.turn
        download, upload = self._bytes_of(model)
        if turn.assignment.packed_submodel:
            base = base_of(model, turn.assignment)
            download, upload = payload_bytes(base), upload_bytes(model.plan, base)
        elif model.plan.bits == "auto" and is_rounded(model):
            download = self._downloads.fetch(client) + payload_bytes(turn.assignment.tensors or {})
        elif model.plan.extras or model.plan.bits or turn.assignment.tensors:
            download = download_bytes(model, turn.assignment)
        count = self._counts.of(model.plan)
        try:
            examples = count(client)
        except UserError:
            examples = 0  # the training reports this error
        turn.begun = TurnStart(turn.at, outcome, download, upload)
        self._free_at[client] = finish_time(
            outcome,
            download=download,
            upload=upload,
            examples=examples,
            at=turn.at,
        )
        self._tell_end(client, outcome, examples)
        self._log.note("start", client=client, turn=number, version=model.version)
        return download

    def _as_received(self, model: GlobalModel) -> GlobalModel:
        if self._fetched is None or self._fetched[0] is not model:
            self._fetched = model, as_received(model)
        return self._fetched[1]

    def _bytes_of(self, model: GlobalModel) -> tuple[int, int]:
        """Returns how many bytes a client downloads and uploads in a turn with this model."""
        if self._sized is None or self._sized[0] is not model:
            sizes = payload_bytes(model.tensors), upload_bytes(model.plan, model.tensors)
            self._sized = model, sizes
        return self._sized[1]

    def _initialise(self, turn: InFlight, step: InitialiseModel) -> None:
        job = self._pool.submit(turn.at, lambda: InitialJob(step))

        def built() -> ClientUpdate | BaseException:
            try:
                return self._pool.wait(job)
            except Broken:
                raise
            except BaseException as error:
                return reraise_if_fatal(error)

        self._schedule_action(turn, built)

    def _train(self, turn: InFlight, step: TrainClient, examples: int) -> None:
        """Submit the training, possibly long before its virtual time. The client's saved state is
        already available at this moment, because the client saved it before the aggregator issued
        the turn.
        """
        seconds = step.takes_s(examples)
        training = self.trainings.submit(step, turn.at, seconds, turn.begun, examples)

        def trained() -> ClientUpdate | BaseException:
            self._training.pop(step.assignment.client, None)
            turn.running = None
            if not training.is_done():
                self._meanwhile()
            try:
                update, kept = training.wait()
                save_state(self._states, step, kept)
            except Broken:
                raise
            except BaseException as error:  # an error in a task ends one turn, not the run
                note_training(step.assignment.client, error)
                return reraise_if_fatal(error)
            note_training(step.assignment.client)
            if turn.begun is not None:
                self._correct_upload(turn, turn.begun, step.model.plan, update)
            return update

        event = self._schedule_action(turn, trained, self._rank(turn, is_answer=False))
        turn.running = Running(step.model, event, training)

    def _correct_upload(
        self, turn: InFlight, begun: TurnStart, plan: Plan, update: ClientUpdate
    ) -> None:
        """Move the end of the turn if compression or extras have changed the size of its upload."""
        upload = payload_bytes(update.tensors)
        if has_varying_size(plan.update or ()) or (upload > begun.upload and not plan.asks):
            begun.upload = upload
            outcome = begun.outcome
            self._free_at[turn.assignment.client] = (
                turn.at + outcome.upload_s(upload) + outcome.pause_s
            )
            self._tell_end(turn.assignment.client, outcome)

    def _tell_end(self, client: str, outcome: DeviceOutcome, examples: int = 0) -> None:
        # The answer's time is a sum in another order, so it can be later by a rounding error.
        self._at_work(client, self._free_at[client] - outcome.pause_s + 1e-6, examples)

    def _answer(self, turn: InFlight, step: Submit | ReportFailure) -> None:
        answer: ClientUpdate | ClientFailed
        match step:
            case Submit(update):
                answer = update
            case ReportFailure(error, base_version):
                answer = failed_update(turn.assignment, WORKER, base_version, error)
                if turn.begun is not None:
                    self._tell_lost("failed", encoded_size(answer), turn.begun.download)
        turn.answered = True
        if turn.begun is not None:
            self._log.note(
                "arrived",
                client=answer.client,
                turn=answer.turn,
                version=answer.base_version,
                took=round(self._events.now - turn.begun.at, 6),
            )
        self._submit(answer)

    def _end(self, turn: InFlight) -> None:
        self.needed_states.ended(turn)
        if turn.begun is not None and not turn.answered:
            self._events.at(turn.at, partial(self._lost, turn, turn.begun), turn)

    def _lost(self, turn: InFlight, begun: TurnStart) -> None:
        client = turn.assignment.client
        number = turn.assignment.turn
        where = begun.outcome.lost_at
        self._log.note("lost", client=client, turn=number, where=where)
        sent = begun.upload if where == "upload" else 0
        self._tell_lost(f"lost_{where}", sent, begun.download)


def _counting(plan: Plan) -> Callable[[str], int]:
    """Returns a function that returns a client's number of examples. Raises: UserError if the task
    does not know this number.
    """
    task = load_task(plan)

    @lru_cache(maxsize=100_000)
    def count(client: str) -> int:
        with users_code(task):
            return _count(task, client)

    first_usable_client(task.clients, count)
    return count


def _count(task: Task, client: str) -> int:
    """Returns a client's number of examples. Raises: UserError if the task does not return this
    number.
    """
    if not isinstance(task, StreamedTask):
        return len(task.client_indices(client))
    if (count := task.examples(client)) is None:
        raise UserError(
            "under the virtual clock, the duration of a training depends on the client's number "
            f"of examples, but {type(task).__name__} does not provide this number: add a method "
            "examples(client), or use the real clock"
        )
    return count
