"""The task that a site has chosen, as its service sees it: a child that answers requests.

    no child ──start, Load──> loaded ──Open──> open ──> further requests
        ^──── close, a crash, the time limit, an interruption, a change of the sandbox ──┘

Each request first takes the steps that are missing. So a new child replaces a lost one by itself.
"""

import logging
import math
import time
from collections.abc import Callable
from typing import Protocol

from fluffle.base.errors import printable
from fluffle.schemas import Plan, UserError
from fluffle.site.policy.rules import SitePolicy
from fluffle.site.training_process.launcher import Launcher, files_of, with_absolute_paths
from fluffle.site.training_process.process import ChildEnded, ChildLost, TaskFailed
from fluffle.site.training_process.protocol import (
    Child,
    ChildRequest,
    ExpectGrowth,
    Failure,
    Load,
    Open,
    PatientRows,
    RawColumns,
    ReadColumns,
    ReadPatients,
    SitePlan,
    TaskSource,
    Value,
)
from fluffle.site.training_process.sandbox import HIDDEN_LIBRARIES
from fluffle.worker.tasks.task_hash_check import OtherTask

_log = logging.getLogger(__name__)

_IN_SANDBOX = (
    "In the sandbox, code reads only Python's packages, its own files and the data, writes only to "
    "/tmp, and has no network; task.hub_models names the models to fetch beforehand. "
    f"{HIDDEN_LIBRARIES}"
)


class Ask(Protocol):
    """A function that returns the child's reply."""

    def __call__[Reply: Value](self, request: ChildRequest[Reply]) -> Reply:
        """Raises: TaskFailed if there is no result; Interrupted."""
        ...


class Supervisor:
    """Hears what a ``TaskProxy`` does, and may interrupt it. This base class lets everything be."""

    def check_start(self) -> None:
        """Called regularly while a child starts. May raise ``Interrupted``."""

    def check_work(self) -> None:
        """Called regularly while a child works. May raise ``Interrupted``."""

    def on_start(self, source: TaskSource, sandbox: bool) -> None:
        """Called before a new child gets the task's code."""

    def growth(self, plan: Plan) -> ExpectGrowth | None:
        """Called before a child starts. Returns None unless its data may change."""
        return None

    def on_open(self, plan: Plan, ask: Ask) -> None:
        """Called whenever a child has read the data."""


class TaskProxy:
    """Has at most one child. Each method that needs it raises a UserError if it cannot start,
    ``OtherTask`` if the table does not fit, and the errors of ``Ask``.
    """

    def __init__(
        self,
        source: TaskSource,
        launches: Launcher,
        policy: Callable[[], SitePolicy],
        supervisor: Supervisor | None = None,
    ) -> None:
        self._source = source
        self._launches = launches
        self._policy = policy
        self._supervisor = supervisor or Supervisor()
        self._child: Child | None = None
        #: Whether the present child is in a sandbox, and the plan whose data it has read.
        self._has_sandbox = False
        self._opened: Plan | None = None
        self._has_loaded = False

    @property
    def opened(self) -> Plan | None:
        """The plan whose data the present child has read, if there is one."""
        return self._opened

    def check(self, plan: Plan | None) -> None:
        """Make sure once that the table fits, and that the code can be imported."""
        if not self._has_loaded:
            self._load(plan)

    def open(self, plan: Plan) -> None:
        """Let a child read the data, unless it has done so."""
        self._load(plan)
        if self._opened is not plan and self._opened != plan:
            self._opened = None
            self._ask(Open(plan=SitePlan.of(plan)))
            self._supervisor.on_open(plan, self._ask)
        self._opened = plan

    def ask[Reply: Value](self, plan: Plan, request: ChildRequest[Reply]) -> Reply:
        """Returns the reply of a child that has read the plan's data."""
        try:
            self.open(plan)
            return self._ask(request)
        except ChildEnded as end:
            # A job's time limit looks like any other end. A crash then shows again in the new job.
            if not self._launches.launch.launcher:
                raise
            _log.warning(f"the job has ended with {end.kind}, so a new job repeats its work")
        self.open(plan)
        return self._ask(request)

    def raw_columns(self, plan: Plan) -> RawColumns:
        """Returns the training examples, for statistics. Close the task afterwards."""
        self._load(plan)
        return self._ask(ReadColumns(plan=SitePlan.of(plan)))

    def patient_rows(self, plan: Plan) -> PatientRows:
        """Returns all rows, for the table of patients. Close the task afterwards."""
        self._load(plan)
        return self._ask(ReadPatients(plan=SitePlan.of(plan)))

    def close(self) -> None:
        """End the child, with its code, its data and its GPU."""
        child, self._child = self._child, None
        self._opened = None
        if child is not None:
            child.close()

    def _load(self, plan: Plan | None) -> None:
        sandbox = self._policy().code.sandbox
        if self._child is not None and self._child.has_ended:
            _log.warning("the training process has ended while it was idle, so a new one starts")
        elif self._child is not None and sandbox == self._has_sandbox:
            return
        self.close()
        try:
            self._start(plan, sandbox)
        except BaseException:
            self.close()
            raise
        self._has_loaded = True

    def _start(self, plan: Plan | None, sandbox: bool) -> None:
        if self._source.needs_sandbox and not sandbox:
            raise UserError(
                "the study was approved for the sandbox, but the policy now has sandbox = false "
                "in [code]. Remove this key, or approve the study again."
            )
        source = self._source
        if sandbox or self._launches.launch.launcher:
            source = with_absolute_paths(source)
        models = self._hub_models(plan) if plan else ()
        growth = self._supervisor.growth(plan) if plan else None
        self._child = self._launches.start(source, sandbox, models, self._supervisor.check_start)
        self._has_sandbox = sandbox
        self._supervisor.on_start(source, sandbox)
        if growth is not None:
            self._ask(growth)
        sent = SitePlan.of(plan) if plan else None
        loaded = self._ask(Load(source=source, plan=sent, log_level=_log.getEffectiveLevel()))
        if loaded.misfits:
            # This text leaves the site, so it has only the organiser's own words.
            declared = [column.name for column in (plan and plan.task.columns) or ()]
            names = ", ".join(name for name in declared if name in loaded.misfits)
            raise OtherTask(f"the site's table does not fit the study in {printable(names, 200)}")

    def _hub_models(self, plan: Plan) -> tuple[str, ...]:
        """Without an approval, a run must not make the site download whatever it likes."""
        models = plan.task.hub_models or ()
        if self._source.study or not models:
            return models
        code = b"".join(files_of(self._source).values())
        if unknown := [name for name in models if name.encode() not in code]:
            _log.warning(
                f"task.hub_models names {', '.join(unknown)}, but the files of the site's own task "
                "do not, so the site fetches nothing of this name beforehand"
            )
        return tuple(name for name in models if name not in unknown)

    def _ask[Reply: Value](self, request: ChildRequest[Reply]) -> Reply:
        assert self._child is not None, "every request follows _load"
        limit_s = self._policy().code.time_limit_s or math.inf
        deadline = time.monotonic() + limit_s

        def check() -> None:
            self._supervisor.check_work()
            if time.monotonic() > deadline:
                raise ChildLost(
                    "the time limit",
                    f"the training process was ended after {limit_s:g} s, the policy's "
                    "time_limit_s in [code]",
                )

        try:
            reply = self._child.ask(request, check)
        except BaseException:
            self.close()
            raise
        if not isinstance(reply, Failure):
            return reply
        if reply.lacks_access and self._has_sandbox:
            raise TaskFailed(reply.kind, f"{reply.text.rstrip('.')}. {_IN_SANDBOX}")
        raise TaskFailed(reply.kind, reply.text)
