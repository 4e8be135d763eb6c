"""Lets a site's service and a user's loop take turns.

    loop      next() ─────────────────> trains ──> send() ─────────────────> returns
    service   └─> takes the newest model ─┘         └─> update, confirmed ──> idle

The service has a thread of its own, and the loop stands in for its training process. The service
looks for a model only while the loop asks for one, so a loop that sleeps gets no outdated version.
"""

import threading
from dataclasses import dataclass
from queue import SimpleQueue
from typing import Any, NamedTuple

from fluffle.broker import Envelope, WorkerPort
from fluffle.broker.memory_queues import Order
from fluffle.schemas import GlobalModel, Plan, Tensors, UserError
from fluffle.site.gate.content_checks import Withheld
from fluffle.site.gate.gate import Gate
from fluffle.site.measurements.held_out_metrics import HeldOut, shareable_evaluation
from fluffle.site.policy.rules import ALL_RESULTS, OpenPolicy
from fluffle.site.training_process import protocol
from fluffle.site.training_process.launcher import Launcher
from fluffle.site.training_process.process import Interrupted
from fluffle.worker.tasks.task_hash_check import OtherTask


class Turn(NamedTuple):
    """A model, and the weights from which the loop trains it."""

    model: GlobalModel
    base: Tensors


class Answer(NamedTuple):
    """The result of a training, and the metrics of the model from which it began."""

    trained: protocol.Trained
    evaluation: dict[str, float]


class _WithoutWeights(OpenPolicy):
    def shares_first_weights(self, plan: Plan) -> bool:
        """Returns False, because the user has passed none."""
        return False


class LoopGate(Gate):
    """The gate of a site without a policy file. It shows a model only if the loop wants one."""

    def __init__(self, port: WorkerPort, has_weights: bool) -> None:
        policy = OpenPolicy if has_weights else _WithoutWeights
        super().__init__(port, policy(evaluation=ALL_RESULTS))
        self.is_wanted = threading.Event()
        #: Set when the service has nothing more to send.
        self.is_idle = threading.Event()
        #: What the loop gets next. None: the service has ended.
        self.for_loop: SimpleQueue[Turn | BaseException | None] = SimpleQueue()
        self.in_training: GlobalModel

    def wait_notice(self, newer_than: Order | None, timeout_s: float) -> Envelope | None:
        """See ``Gate``."""
        self.is_idle.set()
        is_wanted = self.is_wanted.wait(timeout_s)
        return super().wait_notice(newer_than, timeout_s) if is_wanted else None

    def begin_training(self, model: GlobalModel) -> None:
        """See ``Gate``."""
        super().begin_training(model)
        self.in_training = model

    def _check_and_charge(self, envelope: Envelope) -> Envelope:
        try:
            return super()._check_and_charge(envelope)
        except Withheld as why:
            self.for_loop.put(UserError(f"the update was not sent: {why}"))
            raise


class LoopChild:
    """A ``Child`` whose trainings the loop does."""

    has_ended = False

    def __init__(self, gate: LoopGate, name: str, first: Tensors) -> None:
        self._gate = gate
        self._name = name
        self._first = first
        #: None: the loop has left.
        self.answers: SimpleQueue[Answer | protocol.Failure | None] = SimpleQueue()

    def ask(self, request: protocol.ChildRequest[Any], check: object) -> Any:
        """See ``Child``."""
        match request:
            case protocol.Load(plan=protocol.SitePlan() as sent):
                _check_can_follow(sent.plan)
                return protocol.Loaded()
            case protocol.Open():
                return protocol.Done()
            case protocol.Initialise():
                return protocol.FirstWeights(tensors=self._first)
            case protocol.Evaluate():  # the loop measures within its turn
                return protocol.Measured(metrics={}, examples=0)
            case protocol.CountPatients():
                return protocol.PatientCount(patients=None)
            case protocol.Train():
                return self._train(Turn(self._gate.in_training, request.base))
        return protocol.Failure(kind="UserError", text="only the program knows its data")

    def close(self) -> None:
        """Does nothing, because the loop is the user's."""

    def _train(self, turn: Turn) -> protocol.Trained | protocol.Failure:
        gate = self._gate
        gate.is_idle.clear()
        gate.for_loop.put(turn)
        answer = self.answers.get()
        if answer is None:
            raise Interrupted("the program has left the run")
        if isinstance(answer, protocol.Failure):
            return answer
        measured = HeldOut(answer.evaluation, 0)
        if evaluation := shareable_evaluation(measured, turn.model, self._name, gate.policy):
            gate.submit(Envelope.of(evaluation))
        return answer.trained


@dataclass(frozen=True, kw_only=True)
class LoopLauncher(Launcher):
    """Starts no process."""

    child: LoopChild

    def start(self, *_: object) -> protocol.Child:
        """Returns the loop."""
        return self.child


def _check_can_follow(plan: Plan) -> None:
    """Raises: OtherTask if the run counts on something that happens inside a training."""
    training = plan.training
    needs = {
        "[dp_sgd]": plan.dp_sgd,
        "[weights]": plan.weights,
        "training.proximal_mu": training.proximal_mu,
        "training.algorithm": training.algorithm,
        "training.keep_state": training.keep_state,
        "aggregation.strategy": plan.asks,
    }
    for key, is_set in needs.items():
        if is_set:
            raise OtherTask(
                f"the run's {key} changes the training itself, which fl.join leaves to your "
                "program. Remove it from the experiment, or take part with a task."
            )
    if plan.run is not None and plan.run.sha256 is not None:
        raise OtherTask(
            "the run admits only the code of its task, so no program can use fl.join. Remove "
            "task.name from the experiment, or set participation.own_tasks = true."
        )
