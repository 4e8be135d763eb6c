"""Answers the organiser's request to measure the chosen version of a finished run."""

from __future__ import annotations

import logging

import numpy as np

from fluffle.base.errors import describe, reraise_if_fatal
from fluffle.broker import Closed
from fluffle.schemas import ClientUpdate, GlobalModel, Plan
from fluffle.schemas.study.assessment import Assessment, Findings
from fluffle.site.gate.content_checks import Withheld, withhold_if
from fluffle.site.measurements.study_findings import findings_of
from fluffle.site.policy.rules import SitePolicy
from fluffle.site.service.context import SiteContext
from fluffle.site.service.personal_states import state_for
from fluffle.site.studies.approved_usage import approval_fields
from fluffle.site.training_process.process import Interrupted
from fluffle.site.training_process.trainer_proxy import TrainerProxy
from fluffle.worker.services.model_receiver import ReceivedModel
from fluffle.worker.tasks.task_hash_check import OtherTask
from fluffle.worker.training.interface import Scope

_log = logging.getLogger(__name__)

_FAILED = "the site cannot measure the model; the site's log has the details"
_NOT_WHOLE = (
    "the site has not approved a measurement of all its examples. To allow it, the site approves "
    "the study with --trainings 0"
)


def answer_assessment(site: SiteContext, received: ReceivedModel, version: int) -> None:
    """Send findings or the reason why there are none, once for each request.

    received: has the number of the run's last version, and the weights of ``version``.
    """
    gate = site.gate
    request = received.model
    about = {"run_id": request.run.run_id, "request": request.run.run_started}
    sent = [entry for entry in gate.recorded("sending") if entry.get("run_id") == about["run_id"]]
    is_asked = site.client in (request.plan.assessed_by or "").split()
    if not (is_asked and gate.has_letterbox) or any(about.items() <= e.items() for e in sent):
        return
    has_trained = any(entry["type"] == ClientUpdate.type for entry in sent)
    decisions = site.task_choice.decisions_stamp()
    try:
        validates = _choose(site, request.plan, has_trained)
        whole = site.with_weights(received)
        if whole is None or whole.model.run != request.run:
            return
        if gate.choice and gate.choice.approval:  # a failure, too, can tell something
            about |= approval_fields(gate.choice.approval)
        findings = _measure(site, whole.model, version, validates)
    except (Withheld, OtherTask, Interrupted) as why:
        if isinstance(why, OtherTask):  # such as a table that no longer fits
            site.keep_failure("assessment", why)
        findings = Findings(why_no_metrics=str(why))
    except Closed:
        raise
    except BaseException as error:
        _log.warning(f"version {version} cannot be measured: {describe(reraise_if_fatal(error))}")
        site.keep_failure("assessment", error)
        findings = Findings(why_no_metrics=_FAILED)
    run = request.run
    answer = Assessment(
        run_id=run.run_id, version=version, request=run.run_started, findings=findings
    )
    if gate.send_letter(answer, lambda: site.task_choice.decisions_stamp() == decisions, **about):
        told = findings.why_no_metrics or f"sent the results of {findings.examples:,} examples"
        _log.info(f"the organiser asked how version {version} of {run.run_id} does here: {told}")


def _choose(site: SiteContext, plan: Plan, has_trained: bool) -> bool:
    """Choose the task. Returns whether the site validates. Raises: Withheld, UserError."""
    gate = site.gate
    site.drop_task()
    site.choose_task(plan)
    approval = gate.choice.approval if gate.choice else None
    may_validate = approval is not None and bool(approval.validates) and not has_trained
    never_trains = approval is not None and approval.trainings == 0
    validates = not plan.admits(site.client) or (may_validate and never_trains)
    if validates and not may_validate:
        raise Withheld("the site has trained in this run" if has_trained else _NOT_WHOLE)
    # What a policy requires of updates does not concern a site that sends none.
    withhold_if((SitePolicy() if validates else gate.policy).objection_to(plan))
    _check_shares(site)
    withhold_if(gate.used_up("evaluations"))
    if validates:
        site.hold_out_everything()
    return validates


def _check_shares(site: SiteContext) -> None:
    if site.gate.policy.evaluation is None:
        raise Withheld("the site's policy has no [evaluation]")


def _measure(site: SiteContext, model: GlobalModel, version: int, validates: bool) -> Findings:
    _check_shares(site)  # the policy may have changed during the download
    plan = site.task_choice.own_plan(model.plan)
    state = None if validates else state_for(site.states, model, site.client)
    if plan.weights is not None and plan.weights.keep is not None and not state:
        raise Withheld("the model needs personal weights, and the site has none of this run")
    site.task.open(plan)
    if site.overlap.finding and not validates:
        raise Withheld("the site may have trained on examples that it now holds out")
    marks = site.marks(plan)
    scope = Scope(version, at_site=True, state=state)
    trainer = TrainerProxy(site.task, plan)
    findings = findings_of(trainer, model.tensors, scope, marks, site.gate.policy)
    is_whole = validates and marks is not None and np.isin(marks.training, marks.test).all()
    return findings.model_copy(update={"validates": validates, "is_whole": bool(is_whole)})
