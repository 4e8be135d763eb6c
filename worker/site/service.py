"""The service of a site. It trains on its own data, with one turn for each new
version.

    wait ──a model──┬─ of a run that is over: measure and store it; leave, or wait for the next run
      ^             ├─ that the organiser has chosen: measure it, and answer with a letter
      │             ├─ does not admit this site: log why; leave, or keep waiting
      │             ├─ of a task that is not approved: tell the aggregator; leave, or keep waiting
      │             ├─ without weights, or already answered: keep waiting
      │             └─ else: download ─> measure ─> train ─> measure ─> submit, confirmed
      └──────────────────────────────────────────────────────────────────────────────┘

An update has tensors of the model's shapes, the number of training examples, the training's loss
and metrics, times and sizes. Results on held-out examples and statistics leave the site only if its
policy allows them. The texts of errors stay at the site unless a person releases one, and the
aggregator learns only the kind of failure.

While the broker is away, the site keeps trying to reconnect, and an update waits for its confirm. A
restarted site trains the current version. If the site has already sent an update for this version,
both updates have the same id, and the aggregator counts only one of them. The state that the plan
keeps (personal layers, the optimizer's state) never leaves the site, and survives a restart exactly
(``fluffle.worker.site.states``).
"""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from fluffle.base.errors import describe
from fluffle.base.memory import trim_memory
from fluffle.broker import Envelope, Recalled
from fluffle.schemas import Event, GlobalModel, Message, Plan, RunStamp, Tensors, UserError
from fluffle.schemas.headers import CHECKS_TASK
from fluffle.schemas.statistics import StatisticsRequest
from fluffle.schemas.studies import Proposal, Retraction
from fluffle.schemas.tables.algorithms import state_of
from fluffle.worker.child.process import ChildLost, Interrupted, NotStarted
from fluffle.worker.child.protocol import Source
from fluffle.worker.services.answers import failed_update
from fluffle.worker.services.client_state import ClientStates
from fluffle.worker.services.incoming import models, tell_unable
from fluffle.worker.services.shutdown import Service
from fluffle.worker.services.simulated import describes_devices
from fluffle.worker.site.assessment_answer import answer_assessment
from fluffle.worker.site.best_version import keep_best_version
from fluffle.worker.site.child_trainer import ChildTrainer
from fluffle.worker.site.context import SiteContext
from fluffle.worker.site.counted_states import LOST_STATE
from fluffle.worker.site.failures import Failures
from fluffle.worker.site.gate import Gate
from fluffle.worker.site.last_version import keep_last_version
from fluffle.worker.site.launches import Launches
from fluffle.worker.site.overlap import Overlap
from fluffle.worker.site.participation import CannotLoad, Participation, turn_for, why_unloaded
from fluffle.worker.site.release_desk import ReleaseDesk
from fluffle.worker.site.reports import Reports
from fluffle.worker.site.states import state_for
from fluffle.worker.site.statistics_answer import answer_request
from fluffle.worker.site.studies import Studies
from fluffle.worker.site.study_desk import StudyDesk
from fluffle.worker.site.task_choice import TaskChoice
from fluffle.worker.tasks.same_task import OtherTask
from fluffle.worker.training.pulse import Stretch, begin

_log = logging.getLogger(__name__)

#: The time in seconds for which a site waits if it is not in the run's list of sites. Within this
#: time, a restarted aggregator publishes its new list.
_LIST_COMES_S = 30.0
#: After the last version, a site waits for the best one until the aggregator is silent so long.
_BEST_COMES_S = 90.0
#: The secret of sites that have no file for it.
_SECRET = os.urandom(32)
_IDLE = "waits for a run"


class ResidentService(Service):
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
        studies: Studies | None = None,
        secret: bytes = _SECRET,
        on_model: Callable[[GlobalModel, int], None] = lambda model, size: None,
        on_turn: Callable[[Message | None], None] = lambda answer: None,
        abandon: Callable[[], None] = lambda: None,
        own: Source | None = None,
        launches: Launches | None = None,
    ) -> None:
        """gate: checks, masks, logs and sends the messages of this site.
        stay: wait for the next run when a run ends or does not admit this site.
        states: stores the state that the plan asks the site to keep. By default, this state is lost
        when the process ends.
        models_folder: where the site stores the last version of each run. Default: nowhere.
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
        self._stay = stay
        self._models_folder = models_folder
        #: The run and the number of the last final version that has arrived.
        self._final = ("", -1)
        #: The last version while the site waits for the best one, and the end of this wait.
        self._awaits_best: tuple[GlobalModel, float] | None = None
        self._on_model = on_model
        self._on_turn = on_turn
        self._desk = StudyDesk(gate, studies, client) if studies else None
        failures = Failures(studies) if studies else None
        self._releases = ReleaseDesk(gate, failures) if failures else None
        self._task_choice = TaskChoice(lambda: gate.policy, studies, own)
        if studies:
            gate.submit_only_if(self._task_choice.is_still_allowed)
        self._site = SiteContext(
            gate,
            client,
            self._task_choice,
            states or ClientStates(),
            secret,
            launches or Launches(),
            Overlap(models_folder and models_folder.with_name(f".{models_folder.name}-trained")),
            failures,
        )
        self._shutdown = self._site.shutdown
        self._reports = Reports(gate, client, self._shutdown.told, abandon)
        #: The site's part in the present run; None between two runs.
        self._part: Participation | None = None
        #: The run whose aggregator was told that this site has joined.
        self._joined: RunStamp | None = None
        #: The sender of the last model.
        self._leader: RunStamp | None = None
        self._refused = ""
        #: The last refusal of a task that was told, with the leader who was told and its phase.
        self._declined: tuple[RunStamp, bool, str] | None = None
        #: The newest model if it got no update. A decision or another policy may change that.
        self._unanswered: GlobalModel | None = None
        #: The reason why the run does not admit this site yet, and the time when the site stops
        #: waiting.
        self._outside: tuple[str, float] | None = None
        self._activity = _IDLE

    @property
    def activity(self) -> str:
        """What the site does now, as the end of a sentence. For any thread."""
        if self._reports.is_queued:
            return Stretch.QUEUE.value
        if standstill := self._reports.standstill:
            return f"{self._activity}, but {standstill}"
        closed = self._gate.why_closed
        return f"waits, because {closed}" if closed else self._activity

    def first_weights(self, plan: Plan) -> Tensors:
        """Returns weights for a check of the site's own task. Raises: UserError if it fails."""
        return ChildTrainer(self._site.task, self._task_choice.own_plan(plan)).initial()

    def close(self) -> None:
        """End the training process. ``run`` does this at its end."""
        self._site.task.close()

    def _watch_models(self) -> None:
        _log.info(f"{self._client} waits for a model")
        has_news = False
        policy_changes = 0
        try:
            for arrived in models(self._gate, self._client, self._shutdown.told):
                if self._outside is not None and time.monotonic() > self._outside[1]:
                    raise UserError(self._outside[0])
                self._site.end_withdrawn_child()
                if self._releases is not None:
                    self._releases.catch_up()
                has_news |= self._desk is not None and self._desk.catch_up()
                has_news |= policy_changes != self._gate.policy_changes
                policy_changes = self._gate.policy_changes
                if has_news and self._gate.is_open:
                    has_news = False
                    if arrived is None and self._unanswered is not None:
                        self._take_part(self._unanswered)
                # Letters come first, because one may propose the study of this model.
                while not self._shutdown.told.is_set() and (letter := self._gate.receive_letter()):
                    self._on_letter(letter)
                if arrived is not None and self._on_model_arrived(*arrived):
                    return
                wait = self._awaits_best
                if wait and time.monotonic() > wait[1] and self._end_run(wait[0]):
                    return
        finally:
            self.close()
            self._leave()

    def _on_letter(self, envelope: Envelope) -> None:
        """Handle a letter of the organiser. The audit log already has it."""
        if request := StatisticsRequest.of(envelope):
            answer_request(request, self._site)
        elif self._desk is not None and (proposal := Proposal.of(envelope)):
            self._desk.receive(proposal)
        elif self._desk is not None and (retraction := Retraction.of(envelope)):
            self._desk.retract(retraction)
        else:
            _log.info(f"ignored a letter of type {envelope.type}, which this release cannot read")

    def _on_model_arrived(self, model: GlobalModel, size: int) -> bool:
        """Returns True if the service should end."""
        self._on_model(model, size)
        self._awaits_best = None
        self._unanswered = None
        if model.plan.assessed_by is not None:
            return self._assess(model)
        if self._part is not None:
            self._part.hear_verdicts(model)
        if self._joined != model.run and (part := self._part_in(model)):
            self._join(part, model)
        if self._desk is not None and self._leader not in (None, model.run):
            self._desk.repeat()
        self._leader = model.run
        run_id = model.run.run_id
        if model.final:
            return self._on_final(model)
        if self._client in (model.plan.task.validators or ()):
            self._outside = None
            self._activity = f"only validates, and waits for the chosen version of run {run_id}"
            return False
        if not model.plan.admits(self._client):
            self._wait_for_list(
                f"run {run_id} does not admit {self._client}. The organiser must add this name "
                "to participation.residents, and start the aggregator again"
            )
            return False
        self._outside = None
        self._take_part(model)
        return False

    def _take_part(self, model: GlobalModel) -> None:
        try:
            with self._reports.during(model.run, model.version):  # loading libraries is work, too
                self._answer(model)
        except Interrupted as why:
            _log.info(f"version {model.version}: the training process was ended, because {why}")
            self._accepts_task(model)  # tells the aggregator of a withdrawal

    def _answer(self, model: GlobalModel) -> None:
        part = self._owes_answer(model)
        if part is None:
            return
        begin(Stretch.DOWNLOAD)
        whole = self._site.with_weights(model)
        begin(Stretch.LOADING)
        if whole is None or whole.final or not whole.plan.admits(self._client):
            return
        # During a download, the policy or an approval may have changed.
        if whole is model or self._owes_answer(whole):
            self._reports.name_version(whole.version)
            self._contribute(part, whole)

    def _owes_answer(self, model: GlobalModel) -> Participation | None:
        """Returns the site's part in the run, if the site may and should train this model."""
        if refusal := self._refusal(model):
            self._unanswered = model
            self._refuse(refusal)
            return None
        if not self._accepts_task(model):
            return None
        if used_up := self._gate.used_up("trainings"):
            self._sit_out(model, used_up)
            return None
        if not self._can_load(model):
            return None
        part = self._part_in(model) or self._begin(model)
        # Error feedback can begin anew, but a strategy's state has its sum at the aggregator.
        needs_state = state_of(model.plan.asks, None, None)
        if needs_state and state_for(self._site.states, model, self._client) is None:
            self._sit_out(model, LOST_STATE)
            return None
        self._declined = None
        return part if part.needs_training(model) else None

    def _sit_out(self, model: GlobalModel, why: str) -> None:
        self._unanswered = model
        self._decline(model, why)
        self._refuse(f"run {model.run.run_id}: {why}", waits=True)

    def _contribute(self, part: Participation, model: GlobalModel) -> None:
        self._activity = f"trains version {model.version} of run {model.run.run_id}"
        try:
            if not part.contribute(model, self._accepts_task):
                self._unanswered = model
            if self._part is part:
                self._activity = f"waits for version {model.version + 1} of run {model.run.run_id}"
        except CannotLoad as error:
            self._refuse(describe(error), waits=isinstance(error.__cause__, NotStarted))
        except Recalled:
            _log.info(
                f"the answer to version {model.version} is recalled, because the approval "
                "ended while it waited for the broker"
            )
            self._accepts_task(model)  # tells the aggregator

    # ---- admission

    def _refusal(self, model: GlobalModel) -> str:
        """Returns the reason why the aggregator would reject this site's updates, or "" if the
        aggregator would accept them.
        """
        run = model.run.run_id
        user = self._gate.user
        if model.plan.identity == "broker" and user not in (None, self._client):
            return (
                f"run {run}: a site must connect to the broker as the user with the site's name, "
                f"but this site connects as {user!r}. Write the user {self._client} into the "
                "broker's URL."
            )
        if model.plan.keeps_with_server and model.state_of(self._client) is None:
            return (
                f"run {run}: clients keep a state that depends on which updates the aggregator "
                "has counted. This aggregator does not name the state: the organiser must upgrade."
            )
        objection = self._gate.objection_to(model)
        return f"run {run}: {objection}" if objection else ""

    def _accepts_task(self, model: GlobalModel) -> bool:
        """Choose the task for this model's run. If there is none, tell the aggregator why."""
        try:
            self._site.choose_task(model.plan)
        except UserError as error:
            self._give_up_task(model, error)
            return False
        self._unanswered = None
        return True

    def _can_load(self, model: GlobalModel) -> bool:
        """Let a child import the chosen task. If it cannot, tell the aggregator."""
        try:
            self._site.task.check(self._task_choice.own_plan(model.plan))
        except Interrupted:
            raise
        except UserError as error:
            self._site.keep_failure("loading", error)
            self._give_up_task(model, error)
            return False
        return True

    def _give_up_task(self, model: GlobalModel, error: UserError) -> None:
        self._sum_up()
        self._site.drop_task()
        self._unanswered = model
        self._decline(
            model, describe(error) if isinstance(error, OtherTask) else why_unloaded(error)
        )
        # A proposal may still be on its way, and its approval takes a person.
        awaits_study = isinstance(error, OtherTask) and self._task_choice.has_only_studies
        waits = awaits_study or isinstance(error, ChildLost | NotStarted)
        self._refuse(f"run {model.run.run_id}: {describe(error)}", waits)

    def _decline(self, model: GlobalModel, why: str) -> None:
        """Tell a leader once why this site sends no updates: for its log, and for the ledger."""
        declined = model.run, model.asks_for_weights, why
        if declined == self._declined:
            return
        self._declined = declined
        tell_unable(self._gate, model.run, self._client, why)
        if not model.asks_for_weights:
            turn = turn_for(self._client, model)
            failed = failed_update(turn, self._client, model.version, UserError(why))
            # A refusal is no result of the study, so it needs no approval and uses none up.
            choice, self._gate.choice = self._gate.choice, None
            try:
                with suppress(Recalled):
                    self._shutdown.submit(Envelope.of(failed))
            finally:
                self._gate.choice = choice

    def _wait_for_list(self, why: str) -> None:
        """Wait for a while, because the aggregator may be restarting in order to add this site."""
        if self._stay:
            self._refuse(why)
        elif self._outside is None:
            self._outside = why, time.monotonic() + _LIST_COMES_S
            _log.warning(
                f"this site is not admitted yet, and tries again for {_LIST_COMES_S:.0f} s: {why}"
            )

    def _refuse(self, why: str, waits: bool = False) -> None:
        self._site.task.close()
        if not (self._stay or waits):
            raise UserError(why)
        self._activity = f"takes no part: {why.rstrip('.')}"
        if why != self._refused:
            self._refused = why
            _log.warning(
                f"this site cannot take part, and tries again at the next version or run: {why}"
            )

    # ---- the beginning and the end of a run

    def _part_in(self, model: GlobalModel) -> Participation | None:
        part = self._part
        return part if part and part.contribution.run_id == model.run.run_id else None

    def _begin(self, model: GlobalModel) -> Participation:
        self._sum_up()
        self._part = Participation(self._site, model.run.run_id, self._stay, self._on_turn)
        self._activity = f"takes part in run {model.run.run_id}"
        _log.info(f"admitted to run {model.run.run_id}")
        if describes_devices(model.plan):
            _log.info(
                f"run {model.run.run_id} describes simulated devices ([devices]). Sites have real "
                "devices, so this site ignores the description."
            )
        self._part.hear_verdicts(model)
        self._join(self._part, model)
        return self._part

    def _join(self, part: Participation, model: GlobalModel) -> None:
        """Tell this model's leader that the site takes part."""
        self._joined = model.run
        event = Event(run=model.run, kind="joined", worker=self._client, slots=1)
        self._gate.emit(Envelope.of(event, {CHECKS_TASK: 1, **part.loss_headers}))

    def _on_final(self, model: GlobalModel) -> bool:
        """Returns True if the service should end."""
        part = self._part_in(model)
        headers = self._gate.last_headers
        assert headers is not None, "the model came through the gate"
        if self._final != (model.run.run_id, model.version):
            self._final = model.run.run_id, model.version
            self._activity = f"measures the last version of run {model.run.run_id}"
            keep_last_version(self._site, model, self._models_folder, part)
        if self._models_folder and (best := headers.best_version) is not None:
            keep_best_version(self._site, model, best, self._models_folder)
        elif self._models_folder and part and headers.best_follows:
            self._awaits_best = model, time.monotonic() + _BEST_COMES_S
            return False
        return self._end_run(model)

    def _assess(self, request: GlobalModel) -> bool:
        """Returns True if the service should end."""
        headers = self._gate.last_headers
        assert headers is not None, "the model came through the gate"
        version = headers.best_version
        if version is not None and 0 <= version <= request.version:
            self._activity = f"measures version {version} of run {request.run.run_id}"
            answer_assessment(self._site, request, version)
        return self._end_run(request)

    def _end_run(self, model: GlobalModel) -> bool:
        """Returns True if the service should end."""
        self._awaits_best = None
        self._site.drop_task()
        self._site.overlap.forget_examples()
        self._gate.drop_download()
        trim_memory()
        self._activity = _IDLE
        if self._part_in(model) is None:
            return False
        self._leave()
        outlook = "; waiting for the next" if self._stay else ""
        _log.info(f"run {model.run.run_id} is over{outlook}")
        return not self._stay

    def _leave(self) -> None:
        """Tell the aggregator that this site no longer takes part, and log its contribution."""
        if self._joined is not None:
            self._gate.emit(Envelope.of(Event(run=self._joined, kind="left", worker=self._client)))
        self._joined = None
        self._sum_up()

    def _sum_up(self) -> None:
        if self._part is not None:
            self._part.count_received()
            _log.info(self._part.contribution.summary())
        self._part = None
