"""The service of a site. It trains on its own data, with one turn for each new
version.

    wait ──a model──┬─ of a run that is over: measure and store it; leave, or wait for the next run
      ^             ├─ does not admit this site: log why; leave, or keep waiting
      │             ├─ of a task that is not approved: tell the aggregator; leave, or keep waiting
      │             ├─ without weights, or already answered: keep waiting
      │             └─ else: download ─> measure ─> train ─> measure ─> submit, confirmed
      └──────────────────────────────────────────────────────────────────────────────┘

``state_machine`` has the service's states. ``eligibility`` decides whether the site may train,
``membership`` joins and leaves runs, and ``run_end`` handles the models of a run that is over.
Between two models, ``request_handler`` answers the organiser's requests, and ``new_data`` reads
changed data. ``current_model`` keeps the model that the machine uses.

An update has tensors of the model's shapes, the number of training examples, the training's loss
and metrics, times and sizes. Results on held-out examples and statistics leave the site only if its
policy allows them. The texts of errors stay at the site unless a person releases one, and the
aggregator learns only the kind of failure. Under a privacy budget, it does not learn even that.

While the broker is away, the site keeps trying to reconnect, and an update waits for its confirm. A
restarted site trains the current version. If the site has already sent an update for this version,
both updates have the same id, and the aggregator counts only one of them. The state that the plan
keeps (personal layers, the optimizer's state) never leaves the site, and survives a restart exactly
(``fluffle.site.service.personal_states``).
"""

import logging
import os
from collections.abc import Callable
from pathlib import Path

from fluffle.base.errors import describe
from fluffle.broker import Envelope, Recalled
from fluffle.schemas import GlobalModel, Message, Plan, RunStamp, Tensors, UserError
from fluffle.schemas.messages import Rejection
from fluffle.schemas.study.proposals import Proposal, Retraction
from fluffle.schemas.study.requests import Request
from fluffle.schemas.wire.protocol import Mismatch
from fluffle.schemas.wire.rejection_reasons import REASONS
from fluffle.site.gate.gate import Gate
from fluffle.site.measurements.train_test_overlap import OverlapDetector
from fluffle.site.service.context import SiteContext
from fluffle.site.service.eligibility import Eligibility
from fluffle.site.service.error_sender import ErrorSender
from fluffle.site.service.heartbeat import Heartbeat
from fluffle.site.service.last_version import judge_answered
from fluffle.site.service.membership import Membership
from fluffle.site.service.new_data import NewData
from fluffle.site.service.participation import CannotLoad, Participation
from fluffle.site.service.progress_reports import ProgressReporter
from fluffle.site.service.proposal_handler import ProposalHandler
from fluffle.site.service.rejection_warnings import warn_of_reply
from fluffle.site.service.request_handler import RequestHandler
from fluffle.site.service.run_end import SiteRunEnd
from fluffle.site.service.state_machine import RETRYING, SiteStateMachine
from fluffle.site.studies.store import StudyStore
from fluffle.site.studies.task_choice import TaskChoice
from fluffle.site.studies.withheld_errors import WithheldErrors
from fluffle.site.training_process.launcher import Launcher
from fluffle.site.training_process.process import Interrupted, NotStarted
from fluffle.site.training_process.protocol import TaskSource
from fluffle.site.training_process.trainer_proxy import TrainerProxy
from fluffle.worker.services.client_state_store import ClientStates
from fluffle.worker.services.model_receiver import ReceivedModel, iter_models
from fluffle.worker.services.shutdown import Service
from fluffle.worker.training.progress import WorkPhase, begin_phase

_log = logging.getLogger(__name__)

#: The secret of sites that have no file for it.
_SECRET = os.urandom(32)


class SiteService(Service):
    """A site's service. For every version, the service trains once on the site's data, until the
    run ends or ``stop`` is called.
    """

    def __init__(
        self,
        gate: Gate,
        client: str,
        *,
        stay: bool = False,
        states: ClientStates | None = None,
        models_folder: Path | None = None,
        current: Path | None = None,
        studies: StudyStore | None = None,
        secret: bytes = _SECRET,
        on_model: Callable[[GlobalModel, int], None] = lambda model, size: None,
        on_turn: Callable[[Message | None], None] = lambda answer: None,
        abandon: Callable[[], None] = lambda: None,
        own: TaskSource | None = None,
        launches: Launcher | None = None,
    ) -> None:
        """gate: checks, masks, logs and sends the messages of this site.
        stay: wait for the next run when a run ends or does not admit this site.
        states: stores the state that the plan asks the site to keep. By default, this state is lost
        when the process ends.
        models_folder: where the site stores the last version of each run. Default: nowhere.
        current: the path of the model that this machine uses. With it, the site's own task also
        follows its data.
        studies: the site's studies. Without them, the site trains only its own task.
        secret: fixes the random numbers of trainings, and the noise of statistics.
        on_model: called with every model or notice, and the bytes received since the last one.
        on_turn: called with every answer that was sent.
        abandon: ends the process. Called in another thread if the work hangs after ``stop``.
        own: the site's own task. Default: the task of this process.
        launches: starts the processes that run a task's code. Default: on this machine.
        """
        self._gate = gate
        self._client = client
        self._on_model = on_model
        self._mismatch: Mismatch | None = None
        self._refusal: UserError | None = None
        self._proposal_handler = ProposalHandler(gate, studies, client) if studies else None
        self._releases = ErrorSender(gate, WithheldErrors(studies)) if studies else None
        task_choice = TaskChoice(lambda: gate.policy, studies, own)
        if studies:
            gate.submit_only_if(task_choice.is_still_allowed)
        self._site = SiteContext(
            gate,
            client,
            task_choice,
            states or ClientStates(),
            secret,
            launches or Launcher(),
            OverlapDetector(
                models_folder and models_folder.with_name(f".{models_folder.name}-trained")
            ),
            studies,
            current,
        )
        self._shutdown = self._site.shutdown
        self._reports = ProgressReporter(gate, client, self._shutdown.told, abandon)
        self._requests = RequestHandler(self._site, self._reports)
        self._new_data = NewData(self._site, self._reports)
        self._heartbeat = Heartbeat(self._site)
        self._machine = SiteStateMachine()
        self._membership = Membership(self._site, stay, on_turn)
        self._eligibility = Eligibility(self._site, self._machine, self._membership, stay)
        self._run_end = SiteRunEnd(self._site, self._machine, self._membership, stay, models_folder)

    @property
    def activity(self) -> str:
        """What the site does now, as the end of a sentence. For any thread."""
        if self._reports.is_queued:
            return WorkPhase.QUEUE.value
        request = self._requests.at_work
        activity = f"computes the {request.subject}" if request else self._machine.activity
        if hang := self._reports.hang:
            return f"{activity}, but {hang}"
        if (data := self._site.data) and data.trouble and self._site.task.opened:
            activity += f", but keeps its earlier rows: {data.trouble.rstrip('.')}"
        closed = self._gate.why_closed
        return f"waits, because {closed}" if closed else activity

    def on_reply(self, reply: Rejection) -> None:
        """Log a rejection, or end the service if it must not take part. For any thread."""
        if reply.reason == "name_in_use":
            self._refusal = UserError(f"the centre refuses {self._client}: {REASONS[reply.reason]}")
        else:
            warn_of_reply(reply)

    def first_weights(self, plan: Plan) -> Tensors:
        """Returns weights for a check of the site's own task. Raises: UserError if it fails."""
        return TrainerProxy(self._site.task, self._site.task_choice.own_plan(plan)).initial()

    def close(self) -> None:
        """End the training process. ``run`` does this at its end."""
        self._site.write_current(now=True)
        self._site.task.close()

    def _watch_models(self) -> None:
        with self._requests.reporting(), self._new_data.without_repeated_lines():
            self._serve()

    def _serve(self) -> None:
        _log.info(f"{self._client} waits for a model")
        machine = self._machine
        newest: ReceivedModel | None = None
        has_news = False
        policy_changes = 0
        try:
            for arrived in iter_models(self._gate, self._client, self._shutdown.told):
                if self._refusal is not None:
                    self._membership.give_way()
                    raise self._refusal
                if machine.has_timed_out("unlisted"):
                    raise UserError(machine.reason)
                self._site.end_withdrawn_child()
                self._site.end_outdated_child()
                if self._releases is not None:
                    self._releases.catch_up()
                has_news |= self._proposal_handler is not None and self._proposal_handler.catch_up()
                has_news |= policy_changes != self._gate.policy_changes
                policy_changes = self._gate.policy_changes
                if known := arrived[0] if arrived else newest:
                    has_news |= self._new_data.read_if_changed(known.model)
                if has_news and self._gate.is_open:
                    has_news = False
                    if arrived is None and newest and machine.state in RETRYING:
                        self._take_part(newest)
                self._read_letters(newest, arrived is not None and not arrived[0].model.final)
                if arrived is not None:
                    newest, size = arrived
                    if self._on_model_arrived(newest, size):
                        return
                    self._read_letters(newest)
                elif newest and machine.state == "admitted":
                    self._while_idle(newest)
                if newest and self._membership.part_in(newest.model):
                    self._heartbeat.send_if_due(newest.model)
                self._site.write_current()
                is_over = machine.has_timed_out("awaiting best")
                if is_over and newest and self._run_end.end_run(newest.model):
                    return
        finally:
            self.close()
            self._membership.leave()

    def _while_idle(self, newest: ReceivedModel) -> None:
        model = newest.model
        if model.asks_for_weights or not self._site.may_read_for(model):
            return
        if not self._site.has_judged(model):
            with self._reports.during_request("reading of the data", model.run):
                judge_answered(self._site, newest)
        self._new_data.tell(model)

    def _read_letters(self, newest: ReceivedModel | None, is_before_model: bool = False) -> None:
        """Letters come before a model, because one may propose its study. Requests come after it,
        or the model would be outdated when its training begins.
        """
        run = newest.model.run if newest and self._machine.state == "admitted" else None
        but = Request.kind if is_before_model else None
        while not self._shutdown.told.is_set() and (letter := self._gate.receive_letter(but)):
            self._on_letter(letter, run)

    def _on_letter(self, envelope: Envelope, run: RunStamp | None) -> None:
        """Handle a letter of the organiser. The audit log already has it."""
        mismatch = envelope.mismatch
        if mismatch and mismatch != self._mismatch:
            self._mismatch = mismatch
            # No warning: the letter may have waited on the broker since before an upgrade.
            _log.info(mismatch.line("this site", "the sender of a letter"))
        if request := Request.of(envelope):
            self._requests.receive(request, run, mismatch)
        elif self._proposal_handler is None:
            return  # studies are for sites with a folder
        elif proposal := Proposal.of(envelope):
            self._proposal_handler.receive(proposal, mismatch)
        elif retraction := Retraction.of(envelope):
            self._proposal_handler.retract(retraction)
        elif mismatch is None:
            _log.info(f"ignored a letter of type {envelope.type}, which cannot be read")

    def _on_model_arrived(self, received: ReceivedModel, size: int) -> bool:
        """Returns True if the service should end."""
        model = received.model
        self._on_model(model, size)
        self._membership.on_model(received)
        if self._proposal_handler is not None:
            self._proposal_handler.note_leader(model.run)
        if model.final:
            return self._run_end.on_final(received)
        if self._client in (model.plan.task.validators or ()):
            self._machine.move("validate", model)
        elif self._eligibility.check_list(model):
            self._take_part(received)
        return False

    def _take_part(self, received: ReceivedModel) -> None:
        model = received.model
        self._machine.move("admit", model)
        try:
            with self._reports.during(model.run, model.version):  # loading libraries is work, too
                self._download_and_train(received)
        except Interrupted as why:
            _log.info(f"version {model.version}: the training process was ended, because {why}")
            self._eligibility.check_task(model)  # tells the aggregator of a withdrawal

    def _download_and_train(self, received: ReceivedModel) -> None:
        part = self._eligibility.check_model(received)
        if part is None:
            return
        begin_phase(WorkPhase.DOWNLOAD)
        whole = self._site.with_weights(received)
        begin_phase(WorkPhase.LOADING)
        if whole is None or whole.model.final or not whole.model.plan.admits(self._client):
            return
        # During a download, the policy or an approval may have changed.
        if whole is received or self._eligibility.check_model(whole):
            self._reports.name_version(whole.model.version)
            self._train(part, whole.model)

    def _train(self, part: Participation, model: GlobalModel) -> None:
        self._machine.move("train", model)
        try:
            was_allowed = part.contribute(model, self._eligibility.check_task)
            if not was_allowed:
                self._eligibility.check_count(model)  # tells the aggregator
            self._machine.move("answer" if was_allowed else "withhold", model)
        except CannotLoad as error:
            waits = isinstance(error.__cause__, NotStarted)
            self._eligibility.skip_model("exclude", model, describe(error), waits)
        except Recalled:
            _log.info(
                f"the answer to version {model.version} is recalled, because the approval "
                "ended while it waited for the broker"
            )
            self._eligibility.check_task(model)  # tells the aggregator
