"""The service of a resident client. The site trains on its own data, with one turn for each new
version.

    wait ──a model──┬─ of a run that is over: measure and store it; leave, or wait for the next run
      ^             ├─ does not admit this site: log why; leave, or keep waiting
      │             ├─ of a task that is not approved: tell the aggregator; leave, or keep waiting
      │             ├─ without weights, or already answered: keep waiting
      │             └─ else: measure it ─> train ─> measure the result ─> submit, confirmed
      └──────────────────────────────────────────────────────────────────────────────┘

An update has tensors of the model's shapes, the number of training examples, the training's loss
and metrics, times and sizes. Results on held-out examples and statistics leave the site only if its
policy allows them. The texts of errors stay at the site, and the aggregator learns only the kind of
failure.

While the broker is away, the site keeps trying to reconnect, and an update waits for its confirm. A
restarted site trains the current version. If the site has already sent an update for this version,
both updates have the same id, and the aggregator counts only one of them. The state that the plan
keeps (personal layers, the optimizer's state) never leaves the site, and survives a restart exactly
(``fluffle.worker.site.states``).
"""

from __future__ import annotations

import hmac
import logging
import os
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from datetime import datetime
from pathlib import Path
from typing import Any

import numpy as np

from fluffle.base.errors import contained, describe, printable
from fluffle.base.sizes import human_bytes
from fluffle.broker import Closed, Envelope, Recalled
from fluffle.plugins.registry import error_line
from fluffle.schemas import (
    Assignment,
    ClientUpdate,
    Event,
    GlobalModel,
    Message,
    Plan,
    RunStamp,
    Tensors,
    UserError,
    tensors_sha256,
)
from fluffle.schemas.messages import MAX_STALENESS, order, resident_update_id
from fluffle.schemas.reasons import REASONS
from fluffle.schemas.run_task import CHECKS_TASK
from fluffle.schemas.statistics import StatisticsRequest
from fluffle.schemas.studies import Proposal
from fluffle.schemas.verdicts import COUNTED, answered_in, verdicts_in
from fluffle.worker.data.same_encoding import at_site
from fluffle.worker.engines.per_plan import PerPlan
from fluffle.worker.engines.registry import make_tried_trainer
from fluffle.worker.services.answers import failed_update, make_update
from fluffle.worker.services.client_state import ClientStates
from fluffle.worker.services.incoming import models, tell_unable
from fluffle.worker.services.masker import masked_later
from fluffle.worker.services.shutdown import Service, Shutdown
from fluffle.worker.services.simulated import describes_devices
from fluffle.worker.services.turn import Action, Fetch, Report, Submit, Train, drive, turn_of
from fluffle.worker.site.comparison import Candidate, Comparison, compared
from fluffle.worker.site.contribution import Contribution, shown
from fluffle.worker.site.gate import Gate
from fluffle.worker.site.held_out import HeldOut, measure, to_share
from fluffle.worker.site.kept_model import KeptModel
from fluffle.worker.site.policy import Alone
from fluffle.worker.site.run_record import run_record
from fluffle.worker.site.states import SiteStates
from fluffle.worker.site.statistics_answer import answer_request
from fluffle.worker.site.studies import Studies
from fluffle.worker.site.study_desk import StudyDesk
from fluffle.worker.site.task_choice import TaskChoice
from fluffle.worker.tasks.registry import open_data
from fluffle.worker.tasks.same_task import OtherTask
from fluffle.worker.tasks.task import Task
from fluffle.worker.training.alone import plan_alone, train_alone
from fluffle.worker.training.interface import Job, LocalTrainer, Scope

_log = logging.getLogger(__name__)

#: The time in seconds for which a site waits if it is not in the run's list of sites. Within this
#: time, a restarted aggregator publishes its new list.
_LIST_COMES_S = 30.0
#: In this number of seconds, the log shows only the first rejections for each reason.
_REJECTED_EVERY_S = 600.0
#: The secret of sites that have no file for it.
_SECRET = os.urandom(32)
_CANNOT_LOAD = "the site cannot read its data or its task; the site's log has the details"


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
        open_task: Callable[[Plan], Task] = open_data,
        make_trainer: Callable[[Plan], LocalTrainer] = make_tried_trainer,
    ) -> None:
        """gate: checks, masks, logs and sends the messages of this site.
        stay: wait for the next run when a run ends or does not admit this site.
        states: stores the state that the plan asks the site to keep. By default, this state is lost
        when the process ends.
        models_folder: where the site stores the last version of each run. Default: nowhere.
        studies: the site's studies. Without them, the site trains only this process's task.
        secret: fixes the random numbers of trainings, and the noise of statistics.
        on_model: called for every model that arrives, with the model and its size in bytes.
        on_turn: called with every answer that was sent.
        open_task: a function that reads the site's data, and returns the plan's task.
        """
        self._port = gate
        self._client = client
        self._stay = stay
        self._secret = secret
        self._states = states or ClientStates()
        self._models_folder = models_folder
        #: The run and the number of the last final version that has arrived.
        self._final = ("", -1)
        self._on_model = on_model
        self._on_turn = on_turn
        self._shutdown = Shutdown(gate)
        self._desk = StudyDesk(gate, studies, client) if studies else None
        self._task_choice = TaskChoice(lambda: gate.policy, studies, stay)
        if studies:
            gate.submit_only_if(self._task_choice.is_still_allowed)
        self._open_task = open_task
        self._tasks = PerPlan(self._open_and_record)
        self._trainers = PerPlan(make_trainer)
        #: What the site has contributed to the present run. The run's id is "" between two runs.
        self._contribution = Contribution("")
        #: The run whose aggregator was told that this site has joined.
        self._joined: RunStamp | None = None
        #: The newest (version, attempt) of this run that needs no more training.
        self._behind = (-1, 0)
        self._received = 0
        self._refused = ""
        #: The last refusal of a task that was told, with the leader who was told and its phase.
        self._declined: tuple[RunStamp, bool, str] | None = None
        #: The newest model if it got no update. A decision or another policy may change that.
        self._unanswered: GlobalModel | None = None
        #: The reason why the run does not admit this site yet, and the time when the site stops
        #: waiting.
        self._outside: tuple[str, float] | None = None

    @at_site()
    def _watch_models(self) -> None:
        _log.info(f"{self._client} waits for a model")
        has_news = False
        policy_changes = 0
        try:
            for arrived in models(self._port, self._client, self._shutdown.told):
                if self._outside is not None and time.monotonic() > self._outside[1]:
                    raise UserError(self._outside[0])
                has_news |= self._desk is not None and self._desk.catch_up()
                has_news |= policy_changes != self._port.policy_changes
                policy_changes = self._port.policy_changes
                if has_news and self._port.is_open:
                    has_news = False
                    if arrived is None and self._unanswered is not None:
                        self._take_part(self._unanswered, 0)
                # Letters come first, because one may propose the study of this model.
                while not self._shutdown.told.is_set() and (letter := self._port.receive_letter()):
                    self._on_letter(letter)
                if arrived is not None and self._on_model_arrived(*arrived):
                    return
        finally:
            self._leave()

    def _on_letter(self, envelope: Envelope) -> None:
        """Handle a letter of the organiser. The audit log already has it."""
        if request := StatisticsRequest.of(envelope):
            answer_request(request, self._client, self._port, self._task_choice, self._secret)
        elif self._desk is not None and (proposal := Proposal.of(envelope)):
            self._desk.receive(proposal)
        else:
            _log.info(f"ignored a letter of type {envelope.type}, which this release cannot read")

    def _on_model_arrived(self, model: GlobalModel, size: int) -> bool:
        """Returns True if the service should end."""
        self._on_model(model, size)
        self._received += size
        self._unanswered = None
        self._hear_verdicts()
        run_id = model.run.run_id
        if model.final:
            took_part = self._contribution.run_id == run_id
            self._contribution.bytes_down += size if took_part else 0
            self._on_final(model, took_part)
            self._drop_task()
            if not took_part:
                return False
            self._leave()
            outlook = "; waiting for the next" if self._stay else ""
            _log.info(f"run {run_id} is over{outlook}")
            return not self._stay
        if not model.plan.admits(self._client):
            self._wait_for_list(
                f"run {run_id} does not admit {self._client}. The organiser must add this name "
                "to participation.residents, and start the aggregator again"
            )
            return False
        self._outside = None
        self._take_part(model, size)
        return False

    def _take_part(self, model: GlobalModel, size: int) -> None:
        if refusal := self._refusal(model):
            self._unanswered = model
            self._refuse(refusal)
            return
        if not self._accepts_task(model):
            return
        if used_up := self._port.used_up("trainings"):
            self._unanswered = model
            self._decline(model, used_up)
            self._refuse(f"run {model.run.run_id}: {used_up}", waits=True)
            return
        self._declined = None
        if self._contribution.run_id != model.run.run_id:
            self._begin(model)
        self._contribution.bytes_down += size
        if model.version < self._behind[0]:  # a new leader has continued from an older copy
            self._behind = (-1, 0)
        if self._has_answered(model):
            # A second update cannot count. It would use up budgets, and have new noise.
            self._behind = max(self._behind, (model.version, model.attempt))
        if not model.asks_for_weights and (model.version, model.attempt) > self._behind:
            try:
                self._contribute(model)
            except Recalled:
                _log.info(
                    f"the answer to version {model.version} is recalled, because the approval "
                    "ended while it waited for the broker"
                )
                self._accepts_task(model)  # tells the aggregator

    def _has_answered(self, model: GlobalModel) -> bool:
        """Returns whether the aggregator says that it holds this site's update of this version."""
        came_in = self._port.last_model
        if came_in is None or order(came_in.headers) != order(model.headers()):
            return False
        return self._client in answered_in((model.plan.residents or "").split(), came_in.headers)

    # ---- admission

    def _refusal(self, model: GlobalModel) -> str:
        """Returns the reason why the aggregator would reject this site's updates, or "" if the
        aggregator would accept them.
        """
        run = model.run.run_id
        user = self._port.user
        if model.plan.identity == "broker" and user not in (None, self._client):
            return (
                f"run {run}: a site must connect to the broker as the user with the site's name, "
                f"but this site connects as {user!r}. Write the user {self._client} into the "
                "broker's URL."
            )
        if model.plan.keeps_with_server:
            return (
                f"run {run}: clients keep a state that depends on which updates the aggregator "
                "has counted. Sites do not receive this information, so they cannot take part."
            )
        objection = self._port.objection_to(model)
        return f"run {run}: {objection}" if objection else ""

    def _accepts_task(self, model: GlobalModel) -> bool:
        """Choose the task for this model's run. If there is none, tell the aggregator why."""
        try:
            self._choose_task(model.plan)
        except UserError as error:
            self._sum_up()
            self._drop_task()
            self._unanswered = model
            self._decline(model, describe(error) if isinstance(error, OtherTask) else _CANNOT_LOAD)
            # A proposal may still be on its way, and its approval takes a person.
            waits = isinstance(error, OtherTask) and self._task_choice.has_only_studies
            self._refuse(f"run {model.run.run_id}: {describe(error)}", waits)
            return False
        self._unanswered = None
        return True

    def _choose_task(self, plan: Plan) -> None:
        """Raises: OtherTask if the site must not train this task; UserError."""
        choice = self._task_choice.choose(plan)
        if choice != self._port.choice:
            self._port.choice = choice
            self._tasks.clear()
            self._trainers.clear()

    def _drop_task(self) -> None:
        """Keep no code and no data in memory. A run that continues reads them again."""
        if self._port.choice is not None:
            self._port.choice = None
            self._tasks.clear()
            self._trainers.clear()
            self._task_choice.forget()

    def _open_and_record(self, plan: Plan) -> Task:
        task = self._open_task(plan)
        choice = self._port.choice
        if choice is not None and self._port.has_audit_log:
            self._port.record("run", **run_record(plan, choice, task, self._port.policy))
        return task

    def _decline(self, model: GlobalModel, why: str) -> None:
        """Tell a leader once why this site sends no updates: for its log, and for the ledger."""
        declined = model.run, model.asks_for_weights, why
        if declined == self._declined:
            return
        self._declined = declined
        tell_unable(self._port, model.run, self._client, why)
        if not model.asks_for_weights:
            failed = failed_update(self._turn(model), self._client, model.version, UserError(why))
            # A refusal is no result of the study, so it needs no approval and uses none up.
            choice, self._port.choice = self._port.choice, None
            try:
                with suppress(Recalled):
                    self._shutdown.submit(Envelope.of(failed))
            finally:
                self._port.choice = choice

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
        if not (self._stay or waits):
            raise UserError(why)
        if why != self._refused:
            self._refused = why
            _log.warning(
                f"waiting for another run, because this site cannot take part in this one: {why}"
            )

    # ---- one run

    def _begin(self, model: GlobalModel) -> None:
        self._sum_up()
        self._contribution = Contribution(model.run.run_id)
        self._behind = (-1, 0)
        _log.info(f"admitted to run {model.run.run_id}")
        if describes_devices(model.plan):
            _log.info(
                f"run {model.run.run_id} describes simulated devices ([devices]). Sites have real "
                "devices, so this site ignores the description."
            )
        self._joined = model.run
        event = Event(run=model.run, kind="joined", worker=self._client, slots=1)
        self._port.emit(Envelope.of(event, {CHECKS_TASK: 1}))

    def _leave(self) -> None:
        """Tell the aggregator that this site no longer takes part, and log its contribution."""
        if self._joined is not None:
            self._port.emit(Envelope.of(Event(run=self._joined, kind="left", worker=self._client)))
        self._joined = None
        self._sum_up()

    def _sum_up(self) -> None:
        if self._contribution.run_id:
            _log.info(self._contribution.summary())
        self._contribution = Contribution("")

    def _on_final(self, model: GlobalModel, took_part: bool) -> None:
        """Measure and store a run's last version, also if the site was away when the run ended."""
        plan = model.plan
        is_new = self._final != (model.run.run_id, model.version)
        self._final = model.run.run_id, model.version
        if not (is_new and plan.admits(self._client)) or self._port.policy.objection_to(plan):
            return
        kept = KeptModel(self._models_folder, model) if self._models_folder else None
        is_wanted = kept is not None and not kept.is_stored()
        compares = kept is not None and bool(self._port.policy.alone) and not kept.is_compared()
        if not (is_wanted or compares or (took_part and self._port.policy.evaluation)):
            return
        lacking = f"the last version of run {model.run.run_id}"
        try:
            self._choose_task(plan)
            plan = self._task_choice.own_plan(plan)
            task = self._tasks.of(plan)
            states = SiteStates(self._states, model.run.run_id, self._client)
            state = states.load((model.version, model.attempt)) if plan.keeps_state else None
            scope = Scope(model.version, at_site=True, state=state)
            measured = measure(self._trainers.of(plan), model.tensors, scope, self._port.policy)
            if took_part:
                self._contribution.measured_last(measured.metrics)
                self._share(model, measured)
            if kept is not None and is_wanted:
                file = kept.store(task, state, measured, self._contribution if took_part else None)
                self._port.record("kept", run_id=model.run.run_id, version=model.version)
                _log.info(f"version {model.version} is stored in {file}; {measured}")
            if kept is not None and compares:
                lacking = "the comparison with training alone"
                kept.add(self._compared(plan, Candidate(model.tensors, scope)))
                _log.info(f"the report in {kept.folder} now compares both models")
        except (OtherTask, Recalled):
            pass  # the site has refused this run
        except Closed:
            raise
        except BaseException as error:
            _log.warning(
                f"{lacking} was not stored, and the site tries again when it is restarted: "
                f"{describe(contained(error))}"
            )

    def _compared(self, plan: Plan, federated: Candidate) -> Comparison:
        """Train alone, and compare both models. Raises: UserError; the errors of the task."""
        versions = federated.scope.version
        turns = (self._port.policy.alone or Alone()).turns or max(1, versions)
        _log.info(f"training alone for {turns:,} turns, of which nothing is sent")
        trainer = self._trainers.of(plan_alone(plan))
        job = Job(self._client, 0)
        own = train_alone(trainer, trainer.initial(), job, turns, versions, self._check_may_go_on)
        alone = Candidate(own.tensors, replace(federated.scope, state=own.state))
        return compared(trainer, federated, alone, turns, self._check_may_go_on)

    def _check_may_go_on(self) -> None:
        """Raises: UserError if the site must end its training alone."""
        hours = self._port.policy.hours
        if self._shutdown.told.is_set():
            raise UserError("the site was stopped")
        if not self._task_choice.is_still_allowed():
            raise UserError("the study is no longer approved")
        if hours is not None and not hours.holds(datetime.now()):
            raise UserError(f"the policy allows training only during these hours: {hours.open}")

    # ---- one version

    def _turn(self, model: GlobalModel) -> Assignment:
        run = model.run
        version = model.version
        attempt = model.attempt
        return Assignment(
            run=run,
            assignment_id=resident_update_id(run.run_id, self._client, version, attempt),
            client=self._client,
            turn=attempt + 1,
            version=version,
        )

    def _contribute(self, model: GlobalModel) -> None:
        turn = self._turn(model)
        own = model.model_copy(update={"plan": self._task_choice.own_plan(model.plan)})
        try:
            task = self._tasks.of(own.plan)
        except UserError as error:
            self._report_failure(turn, "the site cannot read its data or its task")
            self._refuse(describe(error))
            return
        started = time.perf_counter()
        line = ""
        measured = HeldOut({}, 0)

        def do(step: Action) -> Any:
            nonlocal line, measured
            match step:
                case Fetch():
                    return own
                case Train():
                    result, measured, line = self._train(step)
                    return result
                case Submit() if not self._accepts_task(model):
                    pass  # the approval was withdrawn during the training
                case Submit(update):
                    self._share(model, measured)
                    before = self._newest(model.run)
                    if size := self._submit(turn, update):
                        self._contribution.add(update, size)
                        passed = time.perf_counter() - started
                        _log.info(f"{line}; {human_bytes(size)} sent, {passed:.1f} s in total")
                        self._tell_if_stale(turn, before)
                    else:
                        self._contribution.withheld += 1
                        self._unanswered = model
                case Report(error):
                    self._failed(turn, error, task)

        drive(turn_of(turn), do)

    def _failed(self, turn: Assignment, error: BaseException, task: Task) -> None:
        kind = printable(type(error).__name__, 100)
        self._report_failure(turn, f"{kind} at the site")
        known = isinstance(error, UserError)
        why = describe(error) if known else error_line(error, task)
        if not self._contribution.updates and not self._stay:
            raise UserError(f"cannot train on this site's data: {why}") from error
        _log.warning(f"version {turn.version}: the training failed: {why}")

    def _report_failure(self, turn: Assignment, kind: str) -> None:
        shown_error = UserError(f"{kind}; the site's log has the details")
        failed = failed_update(turn, self._client, turn.version, shown_error)
        self._contribution.bytes_up += self._submit(turn, failed)
        self._contribution.failures += 1

    def _train(self, step: Train) -> tuple[ClientUpdate | BaseException, HeldOut, str]:
        """Returns the update, the global model's results, and a line for the log. If the training
        fails, returns the error instead of the update.
        """
        started = time.perf_counter()
        model = step.model
        try:
            trainer = self._trainers.of(model.plan)
            turn = model.version, model.attempt
            states = SiteStates(self._states, model.run.run_id, self._client)
            state = self._load(states, turn) if model.plan.keeps_state else None
            scope = Scope(model.version, at_site=True, state=state)
            measured = measure(trainer, model.tensors, scope, self._port.policy)
            seed = self._seed_for(model)
            trained = trainer.train(step.base, replace(step.job(state), own_seed=seed))
            kept = trained.state
            of_local, _ = trainer.evaluate(trained.tensors, replace(scope, state=kept))
            received = self._received
            self._received = 0
            facts = {
                "worker": self._client,
                "slot_s": time.perf_counter() - started,
                "received_bytes": received,
            }
            plan = model.plan.model_copy(update={"seed": seed})  # for steps such as random_k
            step = replace(step, model=model.model_copy(update={"plan": plan}))
            # Pass None as the state, so that the steps use no error feedback: a site does not know
            # which of its updates was counted last.
            update, _ = make_update(step, trained, None, facts, np.random.default_rng, masked_later)
            if model.plan.keeps_state:
                states.save(turn, kept)
        except BaseException as error:  # after an error in a task, the site skips only one version
            return contained(error), HeldOut({}, 0), ""
        line = f"version {model.version}: trained on {trained.examples:,} examples"
        of_global, held_out, _ = measured
        metric = next((m for m in ("accuracy", "loss") if m in of_global and m in of_local), None)
        if held_out and metric:
            before = of_global[metric]
            after = of_local[metric]
            self._contribution.measured(metric, before, after)
            here = f"{metric} on {held_out:,} held-out examples"
            line += (
                f"; {here}: global model {shown(metric, before)}, local model "
                f"{shown(metric, after)}"
            )
        return update, measured, line

    def _seed_for(self, model: GlobalModel) -> int:
        """Returns the secret seed of a training. It is the same after a restart. Other weights get
        another seed, so the organiser cannot make a task repeat its noise and subtract it.
        """
        about = f"training {model.run.run_id} {tensors_sha256(model.tensors)}"
        return int.from_bytes(hmac.digest(self._secret, about.encode(), "sha256"))

    def _share(self, model: GlobalModel, measured: HeldOut) -> None:
        newest = self._newest(model.run)
        if evaluation := to_share(measured, model, newest, self._client, self._port.policy):
            before = self._port.bytes_up
            self._shutdown.submit(Envelope.of(evaluation))
            self._contribution.bytes_up += self._port.bytes_up - before

    def _load(self, states: SiteStates, turn: tuple[int, int]) -> Tensors | None:
        state = states.load(turn)
        if state is None:
            _log.warning(
                f"version {turn[0]}: the earlier state of {self._client} is missing, so "
                f"{self._client} starts with a new state."
            )
        elif not state:
            _log.info(
                f"{self._client} has no saved state for this run yet, and starts with a new state."
            )
        return state

    def _submit(self, turn: Assignment, answer: Message) -> int:
        """Send an answer, and wait until the broker has confirmed it. Returns the number of bytes
        that were sent; 0 if the gate has withheld it.
        """
        before = self._port.bytes_up
        self._shutdown.submit(Envelope.of(answer))
        self._on_turn(answer)
        if self._port.bytes_up == before:
            return 0
        self._behind = turn.version, turn.turn - 1
        newest = self._newest(turn.run)
        if newest is not None and order(newest.headers)[2] == turn.version:
            # The answer is also valid for a newer attempt at this version that arrived meanwhile.
            self._behind = max(self._behind, order(newest.headers)[2:])
        return self._port.bytes_up - before

    def _newest(self, run: RunStamp) -> Envelope | None:
        """Returns the newest model, or None if that model belongs to another run."""
        newest = self._port.newest_model()
        is_known = newest is not None and newest.headers.get("run_id") == run.run_id
        return newest if is_known else None

    def _tell_if_stale(self, turn: Assignment, before: Envelope | None) -> None:
        """Log if the last update is too old to count, unless the aggregator sends verdicts, as
        those after 0.3.0 do. before: the newest model before the update left.
        """
        if before is None or (after := self._newest(turn.run)) is None:
            return
        # A version that has arrived since then may contain this very update.
        newer = max(order(before.headers)[2], order(after.headers)[2] - 1) - turn.version
        limit = after.headers.get(MAX_STALENESS)
        has_verdicts = verdicts_in(turn.run.run_id, after.headers)
        if isinstance(limit, int) and newer > limit and not has_verdicts:
            _log.warning(
                f"the update {turn.assignment_id} was not counted (too_stale: "
                f"{REASONS['too_stale']})",
                extra={"kind": "too_stale", "every_s": _REJECTED_EVERY_S},
            )

    def _hear_verdicts(self) -> None:
        """Log what the newest model says about this site's updates."""
        newest = self._port.last_model
        run_id = self._contribution.run_id
        if newest is None or newest.headers.get("run_id") != run_id:
            return
        told = verdicts_in(run_id, newest.headers)
        for update_id, verdict in self._contribution.hear(told).items():
            self._port.record("verdict", message_id=update_id, state=verdict)
            if verdict != COUNTED:
                _log.warning(
                    f"the update {update_id} was not counted ({verdict}: "
                    f"{REASONS.get(verdict, 'a reason of a newer release')})",
                    extra={"kind": verdict, "every_s": _REJECTED_EVERY_S},
                )
