"""What the organiser can ask a site for. Each subject has a rule of the policy and a function.

A new ``Subject`` also needs a name in ``site.studies.disclosure_report``. The organiser asks for it
with ``Requester.ask``.
"""

from collections.abc import Callable, Mapping
from typing import NamedTuple

import numpy as np

from fluffle.schemas import ClientUpdate, Plan
from fluffle.schemas.study.assessment import Findings
from fluffle.schemas.study.patient_table import NEEDS_APPROVAL, PatientSummary
from fluffle.schemas.study.proposals import ONLY_VALIDATES
from fluffle.schemas.study.requests import ASSESSMENT, HAS_TRAINED, NOT_WHOLE, PATIENTS, STATISTICS
from fluffle.schemas.study.statistics import Statistics
from fluffle.schemas.wire.field_types import Strict
from fluffle.site.gate.content_checks import Withheld, withhold_if
from fluffle.site.measurements.data_statistics import StatisticsWithheld, statistics_of
from fluffle.site.measurements.patient_summary import summary_of
from fluffle.site.measurements.study_findings import findings_of
from fluffle.site.policy.rules import SitePolicy
from fluffle.site.service.personal_states import state_for
from fluffle.site.service.request_job import CannotAnswer, RequestJob
from fluffle.site.studies.withheld_errors import Work
from fluffle.site.training_process.protocol import MarkRows
from fluffle.site.training_process.trainer_proxy import TrainerProxy
from fluffle.worker.training.interface import Scope
from fluffle.worker.training.progress import WorkPhase, begin_phase

_NO_STATISTICS = "the site's policy has no [statistics]"
_NO_PATIENT_TABLE = "the site's policy has no [patient_table]"


class Subject(NamedTuple):
    """How a site answers one kind of request."""

    #: Returns why the policy forbids an answer, or "".
    objection: Callable[[SitePolicy, Plan], str]
    #: Returns only what the policy lets leave. The text of a ``Withheld`` leaves as the refusal.
    measure: Callable[[RequestJob], Strict]
    #: What the organiser learns of any other error, and the work that the site's people see.
    failure: str = "the site cannot read its data or its task"
    work: Work = "loading"
    #: Whether an answer uses up one of the approved evaluations.
    is_evaluation: bool = False


def _statistics(job: RequestJob) -> Statistics:
    approval = job.choice.approval
    only_validates = approval and approval.validates and approval.trainings == 0
    if only_validates or not job.request.plan.admits(job.site.client):
        raise Withheld(ONLY_VALIDATES)  # it must have no part in the encoding
    if job.policy.statistics is None and job.policy.has_privacy_budget:
        job.has_task = True  # whether it can be loaded depends on the patients
        raise Withheld(_NO_STATISTICS)
    task = job.start_task()
    if (allowed := job.policy.statistics) is None:
        raise Withheld(_NO_STATISTICS)
    return statistics_of(task.raw_columns(job.plan), job.request.id, allowed, job.site.secret)


def _patients(job: RequestJob) -> PatientSummary:
    approval, columns = job.choice.approval, job.plan.task.columns
    if approval is None or not columns:
        raise Withheld(NEEDS_APPROVAL)
    # Only a site that never trains in this study never counts the outcomes of a fold.
    has_folds = not (approval.validates and approval.trainings == 0) or any(
        (entry.get("study"), entry["type"]) == (approval.study, ClientUpdate.type)
        for entry in job.site.gate.recorded("sending")
    )
    rows = job.start_task(validates=not has_folds).patient_rows(job.plan)
    try:
        return summary_of(rows, columns, job.policy)
    except StatisticsWithheld as why:
        raise Withheld(str(why)) from None


def _assessment(job: RequestJob) -> Findings:
    site, request, plan = job.site, job.request, job.plan
    site.check_scales(request.plan, job.choice)
    validates = _validates(job)
    if plan.task.holds_nothing_out and not validates:
        raise Withheld(NOT_WHOLE)
    # What a policy requires of updates does not concern a site that sends none.
    withhold_if((SitePolicy() if validates else job.policy).objection_to(request.plan))
    job.check_evaluations()
    model = job.download()
    state = None if validates else state_for(site.states, model, site.client)
    if plan.weights is not None and plan.weights.keep is not None and not state:
        raise CannotAnswer("the model needs personal weights, and the site has none of this run")
    task = job.start_task(validates)
    task.open(plan)
    if not validates and site.overlap.finding_in(
        request.run_id, lambda salt: task.ask(plan, MarkRows(salt=salt))
    ):
        raise CannotAnswer("the site may have trained on examples that it now holds out")
    marks = site.marks(plan, task)
    begin_phase(WorkPhase.MEASURING_GLOBAL)
    scope = Scope(request.version, at_site=True, state=state)
    trainer = TrainerProxy(task, plan)
    findings = findings_of(trainer, model.tensors, scope, marks, job.policy, plan.task.threshold)
    withhold_if(findings.why_no_metrics)
    is_whole = validates and marks is not None and np.isin(marks.training, marks.test).all()
    return findings.model_copy(update={"validates": validates, "is_whole": bool(is_whole)})


def _validates(job: RequestJob) -> bool:
    """Returns whether the site measures all its examples. Raises: Withheld if it must not."""
    approval = job.choice.approval
    has_trained = any(
        (entry.get("run_id"), entry["type"]) == (job.request.run_id, ClientUpdate.type)
        for entry in job.site.gate.recorded("sending")
    )
    may_validate = approval is not None and bool(approval.validates) and not has_trained
    never_trains = approval is not None and approval.trainings == 0
    validates = not job.request.plan.admits(job.site.client) or (may_validate and never_trains)
    if validates and not may_validate:
        raise Withheld(HAS_TRAINED if has_trained else NOT_WHOLE)
    return validates


SUBJECTS: Mapping[str, Subject] = {
    # A run with declared columns waits for approvals, also at sites that share no statistics.
    STATISTICS: Subject(
        lambda policy, plan: "" if policy.statistics or plan.task.columns else _NO_STATISTICS,
        _statistics,
    ),
    ASSESSMENT: Subject(
        lambda policy, _: "" if policy.evaluation else "the site's policy has no [evaluation]",
        _assessment,
        failure="the site cannot measure the model",
        work="assessment",
        is_evaluation=True,
    ),
    PATIENTS: Subject(
        lambda policy, _: "" if policy.patient_table else _NO_PATIENT_TABLE, _patients
    ),
}
