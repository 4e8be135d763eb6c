"""Describes a client's turn as a generator of actions, without threads, sockets or clocks.

A driver carries out the actions, and sends back the replies. There are three drivers: a worker's
slot, the simulator and a site::

    initialise ─> InitialiseModel ─> Submit, or ReportFailure
    train ─> AwaitModel ─┬─ a model of an earlier leader or version ─> AwaitModel again
                         ├─ the turn is outdated, or the driver stops ─> (end: nothing is sent)
                         └─ the model to train ─> TrainClient ─┬─ update ─> Pause ─> Submit
                                                               ├─ error ──> Pause ─> ReportFailure
                                                               ├─ TooOld ─> AwaitModel again
                                                               └─ None ───> Pause ─> (end)

On a simulated device (``simulated_devices``), these actions replace ``TrainClient``. If the device
is not available in time, or loses the turn after any of them, the result is None::

    AwaitDevice ─> AwaitModel ─> Begin ─> Sleep (download) ─> TrainClient ─> Sleep (upload)

A training is stopped if its base version becomes too old. The plan defines how old a base version
may be, in versions (``stops_beyond``). So each published model tells workers which base versions
are too old, without an extra message. Only the training stops: its turn stays open, and now trains
the newest model (Ringmaster's Algorithm 5). But if a turn may train only one particular version,
the turn ends without an answer. If a training ends before the worker knows that its base is too
old, the worker sends the answer, and the aggregator rejects this answer.

A turn sends at most one answer, and only for a model that the turn has fetched. This answer is the
turn's last message. The driver acks the assignment after the turn.
"""

from collections.abc import Callable, Generator
from dataclasses import dataclass, replace
from typing import Any, Literal

from fluffle.schemas import (
    Assignment,
    ClientUpdate,
    GlobalModel,
    Plan,
    RunStamp,
    Tensors,
    UserError,
)
from fluffle.schemas.messages import model_order
from fluffle.schemas.submodel import extract_submodel
from fluffle.schemas.tensors import SENT, model_groups
from fluffle.schemas.weights.extras import extras_in
from fluffle.worker.devices import DeviceOutcome, pause_s
from fluffle.worker.training.interface import Job

Verdict = Literal["train", "wait", "drop"]


@dataclass(slots=True)
class InitialiseModel:
    """Build the weights of version 0. The reply is an update with these weights, or the error that
    occurred.
    """

    assignment: Assignment
    plan: Plan


@dataclass(slots=True)
class AwaitModel:
    """Wait for a model that is newer than ``seen``. The reply is the newest model, or None if no
    newer model will arrive.
    """

    seen: GlobalModel | None = None


@dataclass(slots=True)
class TooOld:
    """A reply to ``TrainClient``: the training was stopped, because its base version became too
    old.
    """


@dataclass(slots=True)
class TrainClient:
    """Let the client train, starting from this model. The reply is the update, the error or
    ``TooOld``. If the update is not ``needed``, the reply can be None.
    """

    assignment: Assignment
    model: GlobalModel
    #: The number of local epochs, if it differs from the plan. A straggler trains fewer epochs.
    epochs: int | None = None
    #: A function (number of examples) that returns the shortest allowed duration of the training,
    #: in seconds.
    takes_s: Callable[[int], float] = lambda examples: 0.0
    #: For a hostile client: a function (trained values, the model's values) that returns the values
    #: that the client sends instead.
    attack: Callable[[Tensors, Tensors], Tensors] | None = None
    #: False if the update will be lost. If a driver knows the duration of this training, it can
    #: skip the training.
    needed: bool = True

    @property
    def base(self) -> Tensors:
        """The weights from which the client trains, and the extras that it receives."""
        return base_of(self.model, self.assignment)

    @property
    def base_version(self) -> int:
        """The version of the base. A turn's own weights are as old as the turn."""
        own = self.assignment.tensors
        return self.assignment.version if own and model_groups(own) else self.model.version

    def job(self, state: Tensors | None) -> Job:
        """Returns the trainer's job for this training. ``state``: what the client has kept."""
        turn = self.assignment
        epochs = turn.epochs or (None if self.model.plan.training.steps else self.epochs)
        version = self.base_version
        job = Job(turn.client, turn.turn, epochs, state, version, turn.steps, None, turn.submodel)
        return replace(job, noisy_count=turn.noisy_count) if turn.noisy_count else job


@dataclass(slots=True)
class Submit:
    """Send this update as the turn's answer."""

    update: ClientUpdate


@dataclass(slots=True)
class ReportFailure:
    """Report to the aggregator that the training failed."""

    error: BaseException
    base_version: int


@dataclass(slots=True)
class Pause:
    """Let the client be idle for ``seconds`` after the turn."""

    seconds: float


@dataclass(slots=True)
class AwaitDevice:
    """Wait until the client's device can start the turn. The reply is False if the turn expires
    first.

    next_start: a function that returns the next possible start after a given time. The start times
    are in seconds since the run began.
    """

    next_start: Callable[[float], float]


@dataclass(slots=True)
class Begin:
    """The simulated device starts the turn with this model. ``outcome`` says what will happen to
    the turn. The reply is the size of the download, or None if the driver does not know it.
    """

    model: GlobalModel
    outcome: DeviceOutcome


@dataclass(slots=True)
class Sleep:
    """Wait for ``seconds`` before the next action of the turn."""

    seconds: float


Action = (
    InitialiseModel
    | AwaitModel
    | TrainClient
    | Submit
    | ReportFailure
    | Pause
    | AwaitDevice
    | Begin
    | Sleep
)
#: A turn yields actions, and receives a reply to each. The actions' docstrings define the replies.
#: If a docstring names no reply, the reply is None.
Actions = Generator[Action, Any]
#: The actions of a training. Their result is the reply to ``TrainClient``.
TrainingActions = Generator[Action, Any, ClientUpdate | BaseException | TooOld | None]


def base_of(model: GlobalModel, assignment: Assignment) -> Tensors:
    """Returns what a client needs for this turn: weights and extras. What the strategy sends to
    this client replaces what it sends to all. A turn with a submodel gets no other weights.
    """
    submodel = assignment.submodel
    if not (model.plan.extras or assignment.tensors) and submodel is None:
        return model.tensors
    # Weights of the group SENT come after the version's weights, and so replace them.
    for_all = {name.removeprefix(SENT): array for name, array in model.tensors.items()}
    base = for_all | (assignment.tensors or {})
    return base if submodel is None else extract_submodel(base, submodel) | extras_in(base)


def _train_at_once(assignment: Assignment, model: GlobalModel) -> TrainingActions:
    result: ClientUpdate | BaseException | TooOld = yield TrainClient(assignment, model)
    return result


def turn_actions(
    assignment: Assignment,
    train: Callable[[Assignment, GlobalModel], TrainingActions] | None = None,
) -> Actions:
    """Returns the actions of the turn that an assignment asks for. ``train``: how a simulated
    device trains. Default: only the action ``TrainClient``.
    """
    train = train or _train_at_once
    if assignment.kind == "initialise":
        if assignment.plan is None:
            yield ReportFailure(
                UserError("the turn asks for the weights of version 0, but has no plan"), 0
            )
            return
        yield from _answer((yield InitialiseModel(assignment, assignment.plan)), 0)
        return
    model = yield from newest_model(assignment)
    if model is None:
        return
    while isinstance(result := (yield from train(assignment, model)), TooOld):
        model = yield from newest_model(assignment, seen=model)
        if model is None:
            return
    yield Pause(pause_s(model.plan, assignment.client, assignment.turn))
    yield from _answer(result, model.version)


def _answer(result: ClientUpdate | BaseException | None, base_version: int) -> Actions:
    match result:
        case ClientUpdate():
            yield Submit(result)
        case BaseException():
            yield ReportFailure(result, base_version)


def newest_model(
    assignment: Assignment, seen: GlobalModel | None = None
) -> Generator[Action, Any, GlobalModel | None]:
    """Returns the model to train. Waits for a newer model if necessary. Returns None if the turn is
    no longer needed.

    seen: a model that should not be trained any more.
    """
    model: GlobalModel | None = yield AwaitModel(seen)
    while model is not None:
        match verdict(assignment, model):
            case "train":
                return model
            case "drop":
                return None
        model = yield AwaitModel(seen=model)
    return None


def drive_turn(turn: Actions, do: Callable[[Action], Any]) -> None:
    """Carry out the actions of a turn, one after the other. The caller waits until the turn has
    ended.
    """
    reply: Any = None
    while True:
        try:
            action = turn.send(reply)
        except StopIteration:
            return
        reply = do(action)


def verdict(assignment: Assignment, model: GlobalModel | None) -> Verdict:
    """Compares a turn with the newest model. Returns the next action: train the client on this
    model, wait for a newer model, or drop the turn.

    A turn may arrive before its model, or long after it, because queues have no common order.
    Turns of an older run or epoch are dropped. Turns of a newer run or epoch wait for their
    model. In cohort mode, a turn is valid for exactly one version. In concurrent mode, clients
    train on the newest model.
    """
    if model is None:
        return "wait"
    mine = leader_sort_key(assignment.run)
    newest = leader_sort_key(model.run)
    if mine != newest:
        return "drop" if mine < newest else "wait"
    if model.final:
        return "drop"
    if assignment.exact_version and model.version != assignment.version:
        return "drop" if assignment.version < model.version else "wait"
    return "train"


def is_too_old(base: GlobalModel, run_id: str, version: int) -> bool:
    """Returns whether a training from this base must stop, because the base is too old for
    ``version``.
    """
    beyond = base.plan.stops_beyond
    return beyond is not None and run_id == base.run.run_id and version - base.version > beyond


def leader_sort_key(run: RunStamp) -> tuple[int, int]:
    """Returns a key that sorts messages by their leader. Messages of a newer leader have a
    higher key.
    """
    return run.run_started, run.epoch


def is_newer(model: GlobalModel, seen: GlobalModel | None) -> bool:
    """Returns whether this model is newer than ``seen``. A model that answers ``AwaitModel(seen)``
    must be newer.
    """
    return seen is None or model_order(model.headers()) > model_order(seen.headers())
