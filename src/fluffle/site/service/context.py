"""What all parts of a site's service share."""

import logging
import shlex
from dataclasses import replace
from functools import partial
from pathlib import Path

from fluffle.schemas import GlobalModel, Plan, UserError
from fluffle.schemas.study.proposals import Refusal
from fluffle.schemas.tables.columns import scales_of
from fluffle.schemas.wire.refusal_codes import RefusalCode
from fluffle.site.gate.gate import Gate
from fluffle.site.measurements.held_out_metrics import HeldOut
from fluffle.site.measurements.train_test_overlap import OverlapDetector
from fluffle.site.service.current_model import CurrentModel, Verdict, Version
from fluffle.site.service.given_rows import GivenRows
from fluffle.site.service.growing_data import GrowingData
from fluffle.site.service.run_provenance import run_record
from fluffle.site.studies.store import StudyStore
from fluffle.site.studies.task_choice import ChosenTask, TaskChoice
from fluffle.site.studies.withheld_errors import WithheldErrors, Work
from fluffle.site.training_process.launcher import Launcher
from fluffle.site.training_process.process import ChildLost, Interrupted, TaskFailed
from fluffle.site.training_process.protocol import (
    Describe,
    ExpectGrowth,
    MarkRows,
    RowMarks,
    TaskSource,
)
from fluffle.site.training_process.task_proxy import Ask, Supervisor, TaskProxy
from fluffle.site.training_process.trainer_proxy import TrainerProxy
from fluffle.worker.services.client_state_store import ClientStates
from fluffle.worker.services.model_receiver import ReceivedModel, with_weights
from fluffle.worker.services.shutdown import Shutdown
from fluffle.worker.tasks.task_hash_check import OtherTask

_log = logging.getLogger(__name__)

#: Keras keeps some memory for each model that it saves, so a new child follows after so many.
_WRITINGS_OF_CHILD = 500


def code_of_choice(error: UserError) -> RefusalCode:
    """Returns the code for an error of choosing a task, which reads none of the data."""
    return RefusalCode.DECIDED if Refusal.of(str(error)).is_decision else RefusalCode.NOT_READY


class SiteContext(Supervisor):
    """A site's name, gate and kept state, and the task that it has chosen. ``SiteService``
    explains the arguments.
    """

    def __init__(
        self,
        gate: Gate,
        client: str,
        task_choice: TaskChoice,
        states: ClientStates,
        secret: bytes,
        launches: Launcher,
        overlap: OverlapDetector,
        studies: StudyStore | None,
        current: Path | None,
    ) -> None:
        self._studies = studies
        self.overlap = overlap
        self.gate = gate
        self.client = client
        self.task_choice = task_choice
        self.states = states
        self.secret = secret
        self.shutdown = Shutdown(gate)
        self._launches = launches
        self.task = self._task_for(None)
        self.data: GrowingData | None = None
        self._current: CurrentModel | None = None
        if current is not None:
            self.data = GrowingData(
                current.with_name(f".{current.name}-rows"), task_choice.own.data
            )
            self._current = CurrentModel(current)
        #: The edition of the rows from which the last update has come.
        self.trained_edition: int | None = None
        #: The run of the version that was judged last, and whether it was held.
        self._judged = ("", False)
        #: Whether the present child has got ``ExpectGrowth``.
        self._expects_growth = False
        #: What the present child has read, if it expects no growth.
        self._given = GivenRows(None)
        self._decisions_stamp: object = None
        self._counted_bytes = 0
        self._writings = 0
        #: The means and deviations with which each run has begun.
        self._scales = {e["run_id"]: e["scales"] for e in gate.recorded("run") if "scales" in e}

    def with_weights(self, received: ReceivedModel) -> ReceivedModel | None:
        """Returns this model or a newer one of its run, with weights; None if there is none."""
        model = received.model
        whole = with_weights(received, self.gate, self.client, self.shutdown.told)
        return whole if whole and whole.model.run.run_id == model.run.run_id else None

    def take_received(self) -> int:
        """Returns how many bytes of models have arrived since the last call."""
        received = self.gate.bytes_down - self._counted_bytes
        self._counted_bytes += received
        return received

    def choose_task(self, plan: Plan) -> None:
        """Raises: OtherTask if the site must not train this task; UserError."""
        choice = self.task_choice.choose(plan)
        self.check_scales(plan, choice)
        if choice != self.gate.choice:
            if self._current is not None:
                self._current.end_run(self.task)
            self.task.close()
            self.gate.choice = choice
            self.task = self._task_for(choice)

    def check_scales(self, plan: Plan, choice: ChosenTask | None) -> None:
        """Raises: OtherTask if the plan's run has begun with other scales."""
        scales = scales_of(plan.task.columns)
        if choice and scales and self._scales.setdefault(choice.run.run_id, scales) != scales:
            raise OtherTask("the run has changed the means or deviations of its columns")

    @property
    def current(self) -> CurrentModel | None:
        """None during a study, whose approval covers only its result."""
        return None if self.gate.choice and self.gate.choice.approval else self._current

    def follows_data(self, plan: Plan, choice: ChosenTask | None = None) -> bool:
        """Returns whether the site reads changed data by itself. An approval or a privacy budget
        is for the rows that a person has given the site. choice: that of a second task.
        """
        choice = choice or self.gate.choice
        is_bound = (
            (choice and choice.approval) or plan.dp_sgd or self.gate.policy.has_privacy_budget
        )
        return self.data is not None and not is_bound

    def may_read_for(self, model: GlobalModel) -> bool:
        """Returns whether the chosen task is that of this model, and may read its data again."""
        choice = self.gate.choice
        if choice is None or choice.run != model.plan.run or not self.follows_data(model.plan):
            return False
        is_refused = self.gate.policy.objection_to_task(choice.source.file_sha256)
        return not (is_refused or self.gate.objection_to(model)) and self.gate.is_open

    def read_again(self, plan: Plan) -> None:
        """Let a new child read the present data. Raises: UserError, and keeps the old child."""
        assert self.gate.choice is not None, "see may_read_for"
        self._check_whole_lines()
        old, new = self.task, self.second_task(self.gate.choice.source, self)
        try:
            new.open(plan)
        except BaseException:
            new.close()
            raise
        self.task = new
        old.close()

    def _check_whole_lines(self) -> None:
        """A task's own code would take half a row for a whole one."""
        data = self.data
        is_own_code = data and data.sources and not data.sources.paths
        if data and is_own_code and (file := data.watch.unfinished_file()):
            raise UserError(f"the last line of {file} has no line break yet")

    def edition_for(self, plan: Plan) -> int | None:
        """Returns ``data_edition`` for the messages of this plan's run."""
        if self.data is None or (self.follows_data(plan) and not self.data.watch.paths):
            return None
        edition = self.data.edition if self.follows_data(plan) else 0
        return edition if edition or plan.is_endless else None

    def judge(self, plan: Plan, version: Version, measured: HeldOut) -> Verdict:
        """As ``CurrentModel.judge``. Call this after the task has trained or measured."""
        if self.data and self.data.sources and not self.data.sources.sha256:
            self.data.keep_sides(partial(self.task.ask, plan))  # the task reads as it works
        self.note_judged(plan, version.run_id)
        if (current := self.current) is None:
            return Verdict()
        version = replace(version, encoding=plan.task.encoding)
        if self.is_held(plan):
            return current.take(version, measured)
        return current.judge(TrainerProxy(self.task, plan), version, measured)

    def is_held(self, plan: Plan) -> bool:
        """Returns whether the site uses this plan's version, however good it is."""
        return bool(plan.hold and self.current and self.gate.policy.trusts_centre)

    def note_judged(self, plan: Plan, run_id: str) -> None:
        """Note that the site has tried to judge a version of this run."""
        self._judged = run_id, self.is_held(plan)

    def has_judged(self, model: GlobalModel) -> bool:
        """Returns whether the site has judged a version of this run since a hold began or ended."""
        return self._judged == (model.run.run_id, self.is_held(model.plan))

    def on_verdict(self, update_id: str, has_counted: bool) -> None:
        """Let the current model follow the run again if the run has accepted changed columns."""
        if self.data and self._current:
            self.data.on_verdict(update_id, has_counted)
            self._current.is_frozen &= self.data.has_other_columns

    def write_current(self, now: bool = False) -> None:
        """As ``CurrentModel.write``."""
        if self._current and self.data and self._current.write(self.task, now):
            self._writings += 1
            if self._writings % _WRITINGS_OF_CHILD == 0:
                self.data.watch.expire()

    def record_run(self, plan: Plan, choice: ChosenTask, ask: Ask) -> None:
        """Write to the audit log which data a child has read."""
        if self.gate.has_audit_log:
            self.gate.record("run", **run_record(plan, choice, ask(Describe()), self.gate.policy))

    def keep_failure(
        self, during: Work, error: BaseException, choice: ChosenTask | None = None
    ) -> None:
        """Store an error of a study, for the site's people. choice: that of a second task."""
        choice = choice or self.gate.choice
        if self._studies is not None and choice is not None and choice.approval is not None:
            failures = WithheldErrors(self._studies)
            failures.keep(choice.approval.study, choice.run.run_id, during, error)

    def about_study(self, plan: Plan) -> dict[str, str]:
        """Returns the field by which the audit log names the study of a refused plan, if any."""
        try:
            kept = self._studies.all() if self._studies else []
            related = [one for one in kept if one.study.has_task_of(plan)]
            related = [one for one in related if one.study.covers(plan)] or related
        except UserError:  # unreadable decisions may be the very cause of the refusal
            return {}
        return {"study": related[-1].sha256} if related else {}

    def second_task(self, source: TaskSource, supervisor: Supervisor) -> TaskProxy:
        """Returns a task beside that of a run. The caller closes it."""
        if self._launches.launch.launcher:  # a second job might wait for the end of the first
            self.task.close()
        return TaskProxy(source, self._launches, lambda: self.gate.policy, supervisor)

    def _task_for(self, choice: ChosenTask | None) -> TaskProxy:
        """Returns a task without a child. None: the site's own task."""
        source = choice.source if choice else self.task_choice.own
        return TaskProxy(source, self._launches, lambda: self.gate.policy, self)

    def marks(self, plan: Plan, task: TaskProxy | None = None) -> RowMarks | None:
        """Returns None if the task cannot list its examples. Raises: as ``TaskProxy.ask``."""
        try:
            return (task or self.task).ask(plan, MarkRows(salt=""))
        except ChildLost:
            raise
        except TaskFailed:
            return None

    def drop_task(self) -> None:
        """Keep no code and no data in memory. A run that continues reads them again."""
        if self._current is not None:
            self._current.end_run(self.task)
        self.task.close()
        if self.gate.choice is not None:
            self.gate.choice = None
            self.task = self._task_for(None)
            self.task_choice.forget()

    def end_withdrawn_child(self) -> None:
        """End an idle child whose approval has ended. Call this regularly."""
        stamp = self.task_choice.decisions_stamp()
        if stamp == self._decisions_stamp:
            return
        self._decisions_stamp = stamp
        if self.gate.choice is not None and self.task_choice.is_withdrawn(self.gate.choice):
            self.task.close()

    def end_outdated_child(self) -> None:
        """End an idle child with rows that have been deleted or changed. Call this regularly."""
        if self.task.opened and self._given.have_gone():
            _log.info("rows have been deleted or changed, so the site reads its data again")
            self.task.close()
            self.gate.forget_count()

    def check_start(self) -> None:
        """A site that stops finishes its training, but waits neither for a job nor for the hub."""
        if self.shutdown.told.is_set():
            raise Interrupted("the site was stopped")
        self.check_work()

    def check_work(self) -> None:
        """See ``Supervisor``."""
        if not self.task_choice.is_still_allowed():
            raise Interrupted("the study is no longer approved")

    def on_start(self, source: TaskSource, sandbox: bool) -> None:
        """See ``Supervisor``."""
        about = {"study": source.study} if source.study else {}
        if launcher := self._launches.launch.launcher:
            about["launcher"] = shlex.join(launcher)
        self.gate.record("process", **about, sandbox=sandbox)
        self._given = GivenRows(None if self._expects_growth else source.data)
        self._given.note()

    def growth(self, plan: Plan) -> ExpectGrowth | None:
        """See ``Supervisor``."""
        self._expects_growth = self.follows_data(plan)
        if self.data is None or not self._expects_growth:
            return None
        return self.data.begin_reading(_run_id(plan), self.overlap.seen_in(_run_id(plan)))

    def on_open(self, plan: Plan, ask: Ask) -> None:
        """See ``Supervisor``."""
        self._given.note()
        data = self.data if self._expects_growth else None
        sources = data.list_sources(ask) if data else None
        if self.gate.choice is not None:
            self.record_run(plan, self.gate.choice, ask)
        marks = None
        if not plan.task.holds_nothing_out:
            marks = self.overlap.check(_run_id(plan), lambda salt: ask(MarkRows(salt=salt)))
        if data and sources:
            data.end_reading(sources, marks.test if marks else None, ask)
        if self._current is not None:
            self._current.on_new_rows(data.recent_rows() if data else None)
            self._current.is_frozen = bool(data and data.has_other_columns)


def _run_id(plan: Plan) -> str:
    return plan.run.run_id if plan.run else "embedded"
