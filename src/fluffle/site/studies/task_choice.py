"""Chooses the task and the data with which a site takes part in a run.

    a study with the run's name, code and settings ─┬─ approved ─────────────> that study
                                                    ├─ rejected, withdrawn ──> refuse
                                                    └─ waiting, or none ─┐
    the site's own task <────────────────────────────────────────────────┘
        ├─ is the run's task, and no study of the run's name is rejected or withdrawn ──> this task
        └─ else ──> refuse

No code is imported here.
"""

import hashlib
import logging
import os
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from fluffle.base.errors import printable
from fluffle.base.output_files import explain_os_errors
from fluffle.plugins.user_code import bytes_of, forget_all, locate_class
from fluffle.schemas import Plan, UserError
from fluffle.schemas.metadata.column_mapping import TableMapping
from fluffle.schemas.study.proposals import REJECTED, WITHDRAWN
from fluffle.schemas.wire.task_headers import RunTask
from fluffle.site.policy.organiser_inputs import own_plan
from fluffle.site.policy.rules import SitePolicy
from fluffle.site.studies.store import Decision, StoredStudy, StudyStore
from fluffle.site.training_process.protocol import TaskSource
from fluffle.worker.files.study_columns.mapping_file import read_mapping
from fluffle.worker.tasks import registry
from fluffle.worker.tasks.task_hash_check import OtherTask, check_same_task

_log = logging.getLogger(__name__)

#: In this number of seconds, the log says only once that the site has another seed.
_SAID_EVERY_S = 24 * 3600.0


@dataclass(frozen=True)
class ChosenTask:
    """What a site uses for a run."""

    run: RunTask
    source: TaskSource
    #: The approval of the study; None for the site's own task.
    approval: Decision | None = None
    #: The approved seed of the study's task.
    seed: int | None = None


class TaskChoice:
    """Chooses the right task for one run after another."""

    def __init__(
        self,
        policy: Callable[[], SitePolicy],
        studies: StudyStore | None,
        own: TaskSource | None = None,
    ) -> None:
        """policy: returns the present policy.
        studies: None for a site without a folder.
        own: the site's own task. Default: the task of this process.
        """
        self.own = own or own_source(*registry.get_local_task())
        self._policy = policy
        self._studies = studies
        self._choice: ChosenTask | None = None
        #: The plan and the decisions for which ``_choice`` was made.
        self._basis: tuple[Plan, object] | None = None

    @property
    def has_only_studies(self) -> bool:
        """Whether the site has no task of its own."""
        return self._studies is not None and self.own.task is None

    def separate(self) -> TaskChoice:
        """Returns an object for the same site, whose choices do not replace those of this one."""
        return TaskChoice(self._policy, self._studies, self.own)

    def choose(self, plan: Plan) -> ChosenTask | None:
        """Returns what the site uses for this plan; None if the plan has not come in a message.

        Raises: OtherTask if the site must not train this task. UserError if it cannot read it.
        """
        if plan.run is None:
            return None
        basis = plan, self.decisions_stamp()
        sha256 = self._choice.source.file_sha256 if self._choice else ""
        if sha256 and self._policy().objection_to_task(sha256):
            self.forget()  # the policy has changed, and the next loading says so
        if basis == self._basis:
            return self._choice
        self._basis = None
        related = self._related_studies(plan)
        if decided := _last_decided(plan, related):
            self._use_study(plan.run, decided)
        else:
            if not self._has_chosen(plan.run, None):
                self._use_own(plan, plan.run, related)
            self._check_not_refused(plan.run)
        self._basis = basis
        return self._choice

    def decisions_stamp(self) -> object:
        """Returns a value that changes with every decision. For any thread."""
        return self._studies and self._studies.stamp()

    def own_plan(self, plan: Plan) -> Plan:
        """Returns the plan with which the site computes, after ``choose``."""
        is_study = self._choice is not None and self._choice.approval is not None
        seed = self._policy().data.seed
        source = "[data] seed of the policy"
        if seed is None and self._choice is not None:
            seed = self._choice.seed
            source = "the approved study"
        if seed not in (None, plan.seed):
            _log.warning(
                f"the run has the seed {plan.seed}, but the task's self.seed is {seed} here, as "
                f"{source} says. If the task must have the evaluator's seed, the organiser must "
                f"set experiment.seed = {seed}",
                extra={"kind": f"seed {plan.seed} {seed}", "every_s": _SAID_EVERY_S},
            )
        return own_plan(plan, seed, is_study)

    def _has_chosen(self, run: RunTask, approval: Decision | None) -> bool:
        choice = self._choice
        return choice is not None and (choice.run, choice.approval) == (run, approval)

    def is_still_allowed(self) -> bool:
        """Returns whether the decisions still allow the last choice; True if there is none.

        This changes nothing, so another thread may ask while the choosing thread waits.
        """
        if self._basis is None or self._choice is None or self._studies is None:
            return True
        plan, stamp = self._basis
        if stamp == self._studies.stamp():
            return True
        try:
            if decided := _last_decided(plan, self._related_studies(plan)):
                return decided.state == "approved"
            self._check_not_refused(self._choice.run)
        except UserError:  # the next choice reports it
            return False
        return self._choice.approval is None

    def is_withdrawn(self, choice: ChosenTask) -> bool:
        """Returns whether this choice has a study that is no longer approved."""
        if self._studies is None or choice.approval is None:
            return False
        states = {decision.study: decision.state for decision in self._studies.decisions()}
        return states.get(choice.approval.study) != "approved"

    def _check_not_refused(self, run: RunTask) -> None:
        """The site's own task must not train a refused study whose settings have changed."""
        for kept in self._studies.versions(run.experiment) if self._studies else ():
            if kept.decision and not kept.approval:
                raise _refusal(kept)

    def _related_studies(self, plan: Plan) -> list[StoredStudy]:
        """Returns the studies with the run's name and code."""
        kept = self._studies.all() if self._studies else []
        return [one for one in kept if one.study.has_task_of(plan)]

    def _use_study(self, run: RunTask, kept: StoredStudy) -> None:
        assert self._studies is not None
        assert kept.decision is not None
        if kept.state != "approved":
            self.forget()
            raise _refusal(kept)
        if not self._has_chosen(run, kept.decision):
            self.forget()
            source = study_source(self._studies, kept, Path(kept.decision.data))
            self._choice = ChosenTask(run, self._authorise_source(source), kept.decision, kept.seed)

    def _use_own(self, plan: Plan, run: RunTask, related: list[StoredStudy]) -> None:
        self.forget()
        name = plan.task.name
        try:
            if self.has_only_studies:
                raise OtherTask(_no_study(plan, run))
            if task := self.own.task or registry.local_task(name):
                check_same_task(name, run, task)
        except OtherTask:
            if related:
                raise OtherTask(_not_approved(plan, related)) from None
            raise
        source = self.own
        if plan.task.columns and self._studies and source.data:
            mapping = read_mapping(self._studies.site_folder)
            source = source.model_copy(update={"mapping": mapping, "checks_table": True})
        self._choice = ChosenTask(run, self._authorise_source(source))

    def forget(self) -> None:
        """Drop the choice. The next one reads the task's files again."""
        self._choice = None
        self._basis = None
        forget_all()

    def _authorise_source(self, source: TaskSource) -> TaskSource:
        """Returns the source with its file's hash. Raises: UserError if the policy objects."""
        if source.task is None:
            return source
        file, _ = locate_class(source.task, Path())
        with explain_os_errors(f"read the task {file}"):
            sha256 = hashlib.sha256(bytes_of(file)).hexdigest()
        if objection := self._policy().objection_to_task(sha256):
            raise UserError(objection)
        return source.model_copy(update={"file_sha256": sha256})


def own_source(
    task: str | None, data: Path | str | None, mapping: TableMapping | None = None
) -> TaskSource:
    """Returns the task and the data that ``site.toml`` or the command line names."""
    data = data or os.environ.get(registry.DATA)
    return TaskSource(task=task, data=Path(data) if data else None, mapping=mapping)


def study_source(studies: StudyStore, kept: StoredStudy, data: Path) -> TaskSource:
    """Write a study's files, and return their place. Raises: UserError unless it is approved."""
    task = studies.unpack(kept)
    assert kept.decision is not None
    return TaskSource(
        task=task,
        data=data,
        mapping=kept.decision.mapping,
        checks_table=True,
        study=kept.sha256,
        needs_sandbox=bool(kept.decision.sandbox),
        modules=tuple(sorted(kept.study.modules)),
    )


def _last_decided(plan: Plan, related: list[StoredStudy]) -> StoredStudy | None:
    """Returns the study whose decision applies to this plan; None if there is none."""
    decided = [one for one in related if one.decision and not one.study.other_settings(plan)]
    # A decision about a study with less protection does not overrule one about this very study.
    decided = [one for one in decided if one.study.is_exactly(plan)] or decided
    return decided[-1] if decided else None


def _refusal(kept: StoredStudy) -> OtherTask:
    return OtherTask(f"{WITHDRAWN if kept.state == 'withdrawn' else REJECTED}the {kept}")


def _no_study(plan: Plan, run: RunTask) -> str:
    task = printable(plan.task.name, 80)
    if not run.sha256:
        return f"the site trains only approved studies, but the run names no hash of {task}"
    return (
        f"the site has no study {run.experiment} with these files of {task} yet. If no proposal "
        "is on its way, the organiser must send one: fluffle study propose"
    )


def _not_approved(plan: Plan, related: list[StoredStudy]) -> str:
    """related: the studies with the run's code. None of them is decided and has its settings."""
    for kept in related:
        if not kept.study.other_settings(plan):
            if kept.is_retracted:
                return f"the {kept} is retracted. The organiser must propose it again"
            return f"the {kept} waits for the site's decision"
    keys = printable(", ".join(related[-1].study.other_settings(plan)), 200)
    return f"the run differs from the {related[-1]} in {keys}. The organiser must propose it again"
