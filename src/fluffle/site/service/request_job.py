"""What the function of a subject may use to answer one request.

A job has its own choice of a task and its own training process, so a run keeps both of its own.
"""

import hashlib
from collections.abc import Callable
from functools import cached_property
from importlib.metadata import version
from pathlib import Path

from fluffle.plugins.code_files import code_sha256
from fluffle.plugins.task_hash import task_files
from fluffle.plugins.user_code import locate_class
from fluffle.schemas import GlobalModel, Plan
from fluffle.schemas.study.requests import Request
from fluffle.site.gate.content_checks import withhold_if
from fluffle.site.service.context import SiteContext
from fluffle.site.service.run_provenance import fingerprint
from fluffle.site.training_process.process import Interrupted
from fluffle.site.training_process.protocol import ExpectGrowth, TaskSource
from fluffle.site.training_process.task_proxy import Ask, Supervisor, TaskProxy


class CannotAnswer(Exception):
    """Why there are no figures, although the policy allows them. The text is the refusal."""


class RequestJob(Supervisor):
    """The work on one request."""

    def __init__(
        self, site: SiteContext, request: Request, download: Callable[[], GlobalModel]
    ) -> None:
        """download: returns the model with the request's weights.
        Raises: OtherTask if the site must not run the request's task; UserError.
        """
        self.site = site
        self.request = request
        self.download = download
        self.policy = site.gate.policy
        self._tasks = site.task_choice.separate()
        choice = self._tasks.choose(request.plan_with_task())
        assert choice is not None, "a request names its task"
        self.choice = choice
        #: The plan with which the site computes.
        self.plan = self._tasks.own_plan(request.plan_with_task())
        self.has_task = False
        self._task: TaskProxy | None = None

    @cached_property
    def basis(self) -> str:
        """A hash of all that the answer depends on; "" if the site cannot see its data's files."""
        source = self.choice.source
        if source.data is None or not source.data.exists():
            return ""
        code = ""
        if source.task is not None:
            file, _ = locate_class(source.task, Path())
            code = code_sha256(task_files(f"{file.name}:Task", file))
        facts = (
            self.request.id,
            version("fluffle"),
            code,
            source.model_dump_json(exclude={"task", "data"}),
            fingerprint(source.data),
            self.policy.model_dump_json(exclude={"hours", "traffic", "studies", "alone"}),
            self.choice.approval and self.choice.approval.decided_at,
        )
        return hashlib.sha256(repr(facts).encode()).hexdigest()

    @property
    def has_started(self) -> bool:
        """Whether the task's code may have run, so that even a failure can tell something."""
        return self._task is not None

    def check_evaluations(self) -> None:
        """Raises: Withheld if the approval covers no further evaluation."""
        if approval := self.choice.approval:
            withhold_if(self.site.gate.usage.objection(approval, "evaluations"))

    def start_task(self, validates: bool = False) -> TaskProxy:
        """Returns the loaded task. Call this once. validates: it holds out all examples."""
        source = self.choice.source.model_copy(update={"validates": validates})
        self._task = self.site.second_task(source, self)
        self._task.check(self.plan)
        self.has_task = True
        return self._task

    def close(self) -> None:
        """End the training process."""
        if self._task is not None:
            self._task.close()

    def check_start(self) -> None:
        """See ``Supervisor``."""
        self.check_work()

    def check_work(self) -> None:
        """See ``Supervisor``."""
        if self.site.shutdown.told.is_set():
            raise Interrupted("the site was stopped")
        if not self._tasks.is_still_allowed():
            raise Interrupted("the study is no longer approved")

    def on_start(self, source: TaskSource, sandbox: bool) -> None:
        """See ``Supervisor``."""
        self.site.on_start(source, sandbox)

    def growth(self, plan: Plan) -> ExpectGrowth | None:
        """See ``Supervisor``. The request gets the held-out rows that the site's run has."""
        data = self.site.data if self.site.follows_data(plan, self.choice) else None
        return data.memory() if data else None

    def on_open(self, plan: Plan, ask: Ask) -> None:
        """See ``Supervisor``."""
        self.site.record_run(plan, self.choice, ask)
