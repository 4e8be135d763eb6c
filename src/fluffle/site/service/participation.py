"""A site's part in one run: its trainings, its answers, and the verdicts on them."""

import logging
import time
from collections.abc import Callable
from math import ceil
from typing import Any

from fluffle.base.errors import describe, reraise_if_fatal
from fluffle.base.sizes import human_bytes
from fluffle.broker import Envelope
from fluffle.schemas import Assignment, Evaluation, GlobalModel, Message, Plan, RunStamp, UserError
from fluffle.schemas.decoded_headers import ModelHeaders
from fluffle.schemas.messages import site_update_id
from fluffle.schemas.weights.rounded_model import as_received
from fluffle.schemas.wire.headers import LOST_VERSION
from fluffle.schemas.wire.verdict_headers import COUNTED, lost_versions_text
from fluffle.site.measurements.contribution import LOST, Contribution
from fluffle.site.measurements.held_out_metrics import HeldOut, shareable_evaluation
from fluffle.site.service.context import SiteContext
from fluffle.site.service.counted_states import CountedStates
from fluffle.site.service.current_model import Verdict
from fluffle.site.service.rejection_warnings import warn_of_verdict
from fluffle.site.service.training import SiteTraining, train
from fluffle.site.service.when_to_train import (
    NO_ATTEMPT,
    Attempt,
    SentUpdate,
    last_answered,
    needs_training,
)
from fluffle.site.training_process.process import ChildLost, Interrupted, NotStarted, TaskFailed
from fluffle.site.training_process.trainer_proxy import TrainerProxy
from fluffle.worker.services.turn import (
    Action,
    AwaitModel,
    ReportFailure,
    Submit,
    TrainClient,
    drive_turn,
    turn_actions,
)
from fluffle.worker.services.turn_answers import failed_update, initial_update
from fluffle.worker.training.progress import give_up_work

_log = logging.getLogger(__name__)

_DETAILS = "the site's log has the details"
#: After a late update, the site waits for the next version for this part of its training's time,
#: and at most so many seconds.
PAUSE_SHARE = 0.2
LONGEST_PAUSE_S = 10.0
_LOOK_UP_S = 0.5


class CannotLoad(UserError):
    """The site cannot read its data or its task. The aggregator has been told."""


def load_failure_reason(error: UserError) -> str:
    """Returns what the aggregator hears if the task cannot be loaded."""
    if isinstance(error, NotStarted):
        return f"the site's job or sandbox did not start; {_DETAILS}"
    return f"the site cannot read its data or its task; {_DETAILS}"


def turn_for(client: str, model: GlobalModel) -> Assignment:
    """Returns the turn that a site gives itself for this model."""
    return Assignment(
        run=model.run,
        assignment_id=site_update_id(model.run.run_id, client, model.version, model.attempt),
        client=client,
        turn=model.attempt + 1,
        version=model.version,
        after=model.state_of(client),
    )


class Participation:
    """Begins when a run admits the site, and ends with the run or with the task's approval."""

    def __init__(
        self,
        site: SiteContext,
        run_id: str,
        headers: ModelHeaders,
        stay: bool,
        on_turn: Callable[[Message | None], None],
    ) -> None:
        """headers: those of the model with which the site begins."""
        self.contribution = Contribution(run_id)
        self._site = site
        self._gate = site.gate
        self._stay = stay
        self._on_turn = on_turn
        #: The last attempt that needs no more training.
        self._answered = NO_ATTEMPT
        #: How many of the received bytes the site's updates have reported.
        self._reported_bytes = 0
        self._last_sent: SentUpdate | None = None
        #: The leader of the last model, and its version. The audit log has those of earlier starts.
        self._leader: RunStamp | None = None
        self._version = self._version_before_start(headers)
        #: The newest version that the present leader lacks; 0 if it lacks none.
        self._lost_version = 0

    @property
    def loss_headers(self) -> dict[str, int]:
        """What tells the present leader that it lacks versions."""
        return {LOST_VERSION: self._lost_version} if self._lost_version else {}

    def needs_training(self, model: GlobalModel, headers: ModelHeaders) -> bool:
        """Returns whether the site owes an answer to this model."""
        if self._site.is_held(model.plan):
            return False  # the hold may be for bad rows, whose update would count after it
        if model.asks_for_weights:
            # The first request is for the evaluator, which needs a task.
            is_asked = model.attempt > 0 or model.plan.task.is_absent
            return is_asked and self._gate.policy.shares_first_weights(model.plan)
        self._answered = last_answered(self._site.client, model, headers, self._answered)
        sent = self._last_sent
        pending = sent if sent and sent.turn.assignment_id in self.contribution.open else None
        return needs_training(model, headers, self._answered, pending)

    def contribute(self, model: GlobalModel, is_approved: Callable[[GlobalModel], bool]) -> bool:
        """Train, and send the answer. Returns False if the policy has withheld the update.

        is_approved: asked after the training. Raises: CannotLoad, Interrupted, UserError, Recalled,
        Closed.
        """
        turn = turn_for(self._site.client, model)
        self._gate.begin_training(model)
        own = model.model_copy(update={"plan": self._site.task_choice.own_plan(model.plan)})
        try:
            self._site.task.open(own.plan)
        except (ChildLost, Interrupted) as error:
            self._handle_failure(turn, error)
            return True
        except UserError as error:
            self._site.keep_failure("loading", error)
            self._report_failure(turn, load_failure_reason(error))
            raise CannotLoad(describe(error)) from error
        if model.asks_for_weights:
            self._send_first_weights(turn, own.plan)
            return True
        started = time.perf_counter()
        withheld = self.contribution.withheld
        training: SiteTraining

        def do(step: Action) -> Any:
            nonlocal training
            match step:
                case AwaitModel():
                    return as_received(own)
                case TrainClient():
                    try:
                        training = self._train(step)
                    except BaseException as error:  # the site skips only this version
                        return reraise_if_fatal(error)
                    return training.update
                case Submit() if is_approved(model):
                    shared = self.share(model, training.of_global, training.verdict)
                    if shared and shared.version_in_use is not None:
                        in_use = {"version_in_use": shared.version_in_use}
                        training = training._replace(
                            update=training.update.model_copy(update=in_use)
                        )
                    self._send(turn, training, started)
                case ReportFailure(failure):
                    self._handle_failure(turn, failure)

        states = CountedStates(self._site.states, own, turn.client)
        is_new_state = own.plan.keeps_with_server and not states.is_saved()
        drive_turn(turn_actions(turn), do)
        if is_new_state and self.contribution.withheld > withheld:
            states.drop()  # or the organiser could name it, and get what the policy has withheld
        return self.contribution.withheld == withheld

    def count_received(self) -> None:
        """Add the models that have arrived to the contribution."""
        self.contribution.bytes_down += self._site.take_received()

    def _send_first_weights(self, turn: Assignment, plan: Plan) -> None:
        try:
            weights = TrainerProxy(self._site.task, plan).initial()
        except TaskFailed as error:
            self._handle_failure(turn, error)
            return
        update = initial_update(Assignment.to_initialise(turn.run, plan), turn.client, weights)
        self._site.shutdown.submit(Envelope.of(update))
        _log.info("sent first weights, because the run has no version 0 yet")

    def _train(self, step: TrainClient) -> SiteTraining:
        self.count_received()
        training = train(self._site, step, self.contribution.bytes_down - self._reported_bytes)
        self._reported_bytes = self.contribution.bytes_down
        self.contribution.trained(training.update)
        if metric := training.metric:
            before = training.of_global.metrics[metric]
            self.contribution.measured(metric, before, training.of_local[metric])
        return training

    def _send(self, turn: Assignment, training: SiteTraining, started: float) -> None:
        if size := self._submit(turn, training.update):
            self.contribution.add(training.update, size)
            newest = self._newest_headers(turn.run)
            self._last_sent = SentUpdate(turn, newest.order.version if newest else turn.version)
            passed = time.perf_counter() - started
            _log.info(f"{training}; {human_bytes(size)} sent, {passed:.1f} s in total")
            if newest and newest.order.version > turn.version:
                self._await_next_version(newest, min(LONGEST_PAUSE_S, PAUSE_SHARE * passed))
        else:
            self.contribution.withheld += 1

    def _await_next_version(self, newest: ModelHeaders, seconds: float) -> None:
        """A late update often ends its round. If the site then began at once, with the version that
        is being replaced, it would be late in every round.
        """
        looks = ceil(seconds / _LOOK_UP_S)
        for _ in range(looks):
            if self._site.shutdown.told.is_set():
                return
            if self._gate.wait_notice(newest.order, seconds / looks):
                return

    def share(self, model: GlobalModel, measured: HeldOut, verdict: Verdict) -> Evaluation | None:
        """Send and return a version's results on held-out examples, if the policy allows it."""
        if self._newest_headers(model.run) is None:
            return None  # another run has begun
        if evaluation := shareable_evaluation(
            measured, model, self._site.client, self._gate.policy
        ):
            facts = verdict._asdict() if self._site.follows_data(model.plan) else {}
            facts["data_edition"] = self._site.edition_for(model.plan)
            evaluation = evaluation.model_copy(update=facts)
            before = self._gate.bytes_up
            self._site.shutdown.submit(Envelope.of(evaluation))
            self.contribution.bytes_up += self._gate.bytes_up - before
        return evaluation

    def read_verdicts(self, model: GlobalModel, headers: ModelHeaders) -> None:
        """Log what this model says about this site's updates."""
        if headers.run_id != self.contribution.run_id:
            return
        if model.run != self._leader:
            self._leader = model.run
            self._handle_lost_versions(headers.resumed_from)
        self._version = model.version
        for update_id, verdict in self.contribution.hear(headers.verdicts, model.version).items():
            self._site.on_verdict(update_id, verdict == COUNTED)
            self._gate.record("verdict", message_id=update_id, state=verdict)
            if verdict != COUNTED:
                warn_of_verdict(update_id, verdict)

    def _handle_lost_versions(self, resumed_from: int | None) -> None:
        self._lost_version = 0
        if resumed_from is None or resumed_from >= self._version:
            return
        self._lost_version = self._version
        self._answered = NO_ATTEMPT
        why = lost_versions_text(resumed_from, self._version)
        _log.warning(why)
        self._gate.record(LOST, run_id=self.contribution.run_id, version=resumed_from, why=why)
        for update_id in self.contribution.lose_after(resumed_from):
            self._gate.record("verdict", message_id=update_id, state=LOST)

    def _version_before_start(self, headers: ModelHeaders) -> int:
        """Returns the last version that an earlier leader has sent, if no loss is logged since."""
        if headers.resumed_from is None:
            return 0
        version = 0
        for entry in self._gate.recorded("received", LOST):
            if entry.get("run_id") != self.contribution.run_id:
                continue
            if entry.get("leader") != [headers.order.run_started, headers.order.epoch]:
                version = entry.get("version", 0)
        return version

    def _handle_failure(self, turn: Assignment, error: BaseException) -> None:
        if isinstance(error, Interrupted):
            raise error
        self._site.keep_failure("training", error)
        kind = error.kind if isinstance(error, TaskFailed) else type(error).__name__
        self._report_failure(turn, f"{kind} at the site; {_DETAILS}")
        why = describe(error)
        # An error in the first training is a mistake in the set-up, but a new child may succeed.
        gets_new_child = isinstance(error, ChildLost | NotStarted)
        if not (self.contribution.updates or self._stay or gets_new_child):
            raise UserError(f"cannot train on this site's data: {why}") from error
        _log.warning(f"version {turn.version}: the training failed: {why}")

    def _report_failure(self, turn: Assignment, reason: str) -> None:
        give_up_work()
        failed = failed_update(turn, self._site.client, turn.version, UserError(reason))
        self.contribution.bytes_up += self._submit(turn, failed)
        self.contribution.failures += 1

    def _submit(self, turn: Assignment, answer: Message) -> int:
        """Send an answer, and wait until the broker has confirmed it. Returns the number of bytes
        that were sent; 0 if the gate has withheld it.
        """
        before = self._gate.bytes_up
        self._site.shutdown.submit(Envelope.of(answer, self.loss_headers))
        self._on_turn(answer)
        if self._gate.bytes_up == before:
            return 0
        self._answered = Attempt(turn.version, turn.turn - 1)
        newest = self._newest_headers(turn.run)
        if newest is not None and newest.order.version == turn.version:
            # The answer is also valid for a newer attempt at this version that arrived meanwhile.
            self._answered = max(self._answered, Attempt(turn.version, newest.order.attempt))
        return self._gate.bytes_up - before

    def _newest_headers(self, run: RunStamp) -> ModelHeaders | None:
        """Returns the newest model's headers, or None if that model belongs to another run."""
        envelope = self._gate.newest_model()
        newest = ModelHeaders.of(envelope.headers) if envelope else None
        return newest if newest and newest.run_id == run.run_id else None
