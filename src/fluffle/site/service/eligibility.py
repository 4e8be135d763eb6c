"""Decides whether a site may train a model. If not, tells the site's log and the aggregator why.

An event may be lost. So a site that trains no more says so again for each attempt and each leader.
"""

import logging
from contextlib import suppress

from fluffle.base.errors import describe
from fluffle.broker import Envelope, Recalled
from fluffle.schemas import Event as SiteEvent
from fluffle.schemas import GlobalModel, UserError
from fluffle.schemas.study.proposals import BUDGET_SPENT, TOO_FEW, TRAININGS_DONE, Refusal
from fluffle.schemas.tables.algorithms import clients_keep_state
from fluffle.schemas.wire.refusal_codes import RefusalCode
from fluffle.site.service.context import SiteContext, code_of_choice
from fluffle.site.service.counted_states import LOST_STATE
from fluffle.site.service.membership import Membership
from fluffle.site.service.participation import Participation, load_failure_reason, turn_for
from fluffle.site.service.personal_states import state_for
from fluffle.site.service.state_machine import TIMEOUTS_S, Event, SiteStateMachine
from fluffle.site.training_process.process import ChildLost, Interrupted, NotStarted
from fluffle.worker.services.model_receiver import ReceivedModel
from fluffle.worker.services.turn_answers import failed_update
from fluffle.worker.tasks.task_hash_check import OtherTask
from fluffle.worker.training.progress import give_up_work

_log = logging.getLogger(__name__)

#: What the aggregator hears of these limits. The figures of a budget stay at the site.
_LIMITS = {Refusal.BUDGET_SPENT: BUDGET_SPENT, Refusal.TRAININGS_DONE: TRAININGS_DONE}


class Eligibility:
    """The checks before a training. Without ``stay``, a check raises UserError if waiting cannot
    help.
    """

    def __init__(
        self, site: SiteContext, machine: SiteStateMachine, membership: Membership, stay: bool
    ) -> None:
        self._site = site
        self._gate = site.gate
        self._client = site.client
        self._machine = machine
        self._membership = membership
        self._stay = stay

    def check_list(self, model: GlobalModel) -> bool:
        """Returns whether the run admits the site. If not, the site waits at least for a while,
        because the aggregator may be restarting in order to add it.
        """
        if model.plan.admits(self._client):
            return True
        why = (
            f"run {model.run.run_id} does not admit {self._client}. The organiser must add this "
            "name to participation.residents, and start the aggregator again"
        )
        if self._stay:
            self.skip_model("exclude", model, why)
        elif self._machine.move("await list", model, why):
            wait_s = TIMEOUTS_S["await list"]
            _log.warning(
                f"this site is not admitted yet, and tries again for {wait_s:.0f} s: {why}"
            )
        return False

    def check_model(self, received: ReceivedModel) -> Participation | None:
        """Join the run if possible. Returns the site's part in it, if the site may and should train
        this model.
        """
        model, headers = received
        if objection := self._objection_to(model):
            refusal = Refusal.of(objection)
            if refusal in _LIMITS:
                self._decline(model, _LIMITS[refusal], RefusalCode.DECIDED)
            why = f"run {model.run.run_id}: {objection}"
            if refusal is not Refusal.TRAININGS_DONE:
                self.skip_model("refuse", model, why)
                return None
            if why != self._machine.reason:
                _log.info(f"{why}, and waits for the last version")
            self._machine.move("refuse", model, why)  # the training process is still needed
            return None
        if not self.check_task(model):
            return None
        if used_up := self._gate.used_up("trainings"):
            self._decline_and_wait(model, used_up, RefusalCode.DECIDED)
            return None
        if not (self.check_count(model) and self._check_import(model)):
            return None
        part = self._membership.part_in(model)
        had_joined = part is not None
        if part is None:
            self._machine.move("join", model)
            part = self._membership.join(received)
        # Error feedback can begin anew, but a strategy's state has its sum at the aggregator.
        needs_state = clients_keep_state(model.plan.asks, None, None)
        if needs_state and state_for(self._site.states, model, self._client) is None:
            self._decline_and_wait(model, LOST_STATE, RefusalCode.NOT_READY)
            return None
        if self._machine.move("accept", model) and had_joined:
            self._membership.tell_joined(part, model.run)  # takes the refusal back
        return part if part.needs_training(model, headers) else None

    def check_task(self, model: GlobalModel) -> bool:
        """Choose the task for this model's run. If there is none, tell the aggregator why."""
        try:
            self._site.choose_task(model.plan)
        except UserError as error:
            self._give_up_task(model, error, code_of_choice(error))
            return False
        return True

    def check_count(self, model: GlobalModel) -> bool:
        """Returns False if a training has shown that the site has too few patients for this run.
        The aggregator is told, but not their number.
        """
        if objection := self._gate.objection_to_count(model):
            self._decline(model, TOO_FEW, RefusalCode.WITHHELD)
            self.skip_model("refuse", model, f"run {model.run.run_id}: {objection}", waits=True)
        return not objection

    def skip_model(self, event: Event, model: GlobalModel, why: str, waits: bool = False) -> None:
        """End the training process, and log a new reason. waits: go on even without ``stay``."""
        self._site.task.close()
        if not (self._stay or waits):
            raise UserError(why)
        is_new = why != self._machine.reason
        self._machine.move(event, model, why)
        if is_new:
            _log.warning(
                f"this site cannot take part, and tries again at the next version or run: {why}"
            )

    def _objection_to(self, model: GlobalModel) -> str:
        """Returns why the aggregator or the policy would stop this site's updates, or ""."""
        user = self._gate.user
        newest = self._gate.newest_model()
        allowed = (None, self._client, newest.user_id if newest else None)
        if model.plan.identity == "broker" and user not in allowed:
            return (
                "a site must connect to the broker as the user with the site's name, or as the "
                f"aggregator's user, but this site connects as {user!r}. Write the user "
                f"{self._client} into the broker's URL."
            )
        if model.plan.keeps_with_server and model.state_of(self._client) is None:
            return (
                "clients keep a state that depends on which updates the aggregator "
                "has counted. The aggregator names no state for this site. Tell the organiser."
            )
        return self._gate.objection_to(model)

    def _check_import(self, model: GlobalModel) -> bool:
        """Let a child import the chosen task. If it cannot, tell the aggregator."""
        try:
            self._site.task.check(self._site.task_choice.own_plan(model.plan))
        except Interrupted:
            raise
        except UserError as error:
            self._site.keep_failure("loading", error)
            self._give_up_task(model, error, RefusalCode.FAILED)
            return False
        return True

    def _give_up_task(self, model: GlobalModel, error: UserError, code: RefusalCode) -> None:
        self._membership.end_part()
        self._site.drop_task()
        why = describe(error) if isinstance(error, OtherTask) else load_failure_reason(error)
        self._decline(model, why, code)
        # A proposal may still be on its way, and its approval takes a person.
        awaits_study = isinstance(error, OtherTask) and self._site.task_choice.has_only_studies
        waits = awaits_study or isinstance(error, ChildLost | NotStarted)
        self.skip_model("refuse", model, f"run {model.run.run_id}: {describe(error)}", waits)

    def _decline_and_wait(self, model: GlobalModel, why: str, code: RefusalCode) -> None:
        self._decline(model, why, code)
        self.skip_model("refuse", model, f"run {model.run.run_id}: {why}", waits=True)

    def _decline(self, model: GlobalModel, why: str, code: RefusalCode) -> None:
        """Tell a leader why this site sends no updates: for its log, and for the ledger."""
        give_up_work()
        is_new = self._machine.decline(model, why)
        refusal = Refusal.of(why)
        # A further attempt shows that the run has stalled, perhaps because the event was lost.
        if is_new or (model.attempt and refusal is not Refusal.OTHER):
            event = SiteEvent(run=model.run, kind="unable", worker=self._client, reason=why)
            envelope = Envelope.of(event, code.headers())
            self._gate.emit(envelope, **self._site.about_study(model.plan))
        if is_new and not model.asks_for_weights and refusal not in _LIMITS:
            turn = turn_for(self._client, model)
            failed = failed_update(turn, self._client, model.version, UserError(why))
            # A refusal is no result of the study, so it needs no approval and uses none up.
            choice, self._gate.choice = self._gate.choice, None
            try:
                with suppress(Recalled):
                    self._site.shutdown.submit(Envelope.of(failed))
            finally:
                self._gate.choice = choice
