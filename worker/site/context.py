"""What all parts of a site's service share."""

from __future__ import annotations

from collections.abc import Callable

from fluffle.schemas import GlobalModel, Plan
from fluffle.schemas.tables.columns import scales_of
from fluffle.worker.engines.per_plan import PerPlan
from fluffle.worker.services.client_state import ClientStates
from fluffle.worker.services.incoming import with_weights
from fluffle.worker.services.shutdown import Shutdown
from fluffle.worker.site.gate import Gate
from fluffle.worker.site.overlap import Overlap
from fluffle.worker.site.run_record import run_record
from fluffle.worker.site.task_choice import TaskChoice
from fluffle.worker.tasks.same_task import OtherTask
from fluffle.worker.tasks.task import Task
from fluffle.worker.training.interface import LocalTrainer


class SiteContext:
    """A site's name, gate and kept state, and the task that it has loaded. ``ResidentService``
    explains the arguments.
    """

    def __init__(
        self,
        gate: Gate,
        client: str,
        task_choice: TaskChoice,
        states: ClientStates,
        secret: bytes,
        open_task: Callable[[Plan], Task],
        make_trainer: Callable[[Plan], LocalTrainer],
        overlap: Overlap,
    ) -> None:
        self.overlap = overlap
        self.gate = gate
        self.client = client
        self.task_choice = task_choice
        self.states = states
        self.secret = secret
        self.shutdown = Shutdown(gate)
        self.tasks = PerPlan(self._open_and_record)
        self.trainers = PerPlan(make_trainer)
        self._open_task = open_task
        self._counted_bytes = 0
        #: The means and deviations with which each run has begun.
        self._scales = {e["run_id"]: e["scales"] for e in gate.recorded("run") if "scales" in e}

    def with_weights(self, model: GlobalModel) -> GlobalModel | None:
        """Returns this model or a newer one of its run, with weights; None if there is none."""
        whole = with_weights(model, self.gate, self.client, self.shutdown.told)
        return whole if whole and whole.run.run_id == model.run.run_id else None

    def take_received(self) -> int:
        """Returns how many bytes of models have arrived since the last call."""
        received = self.gate.bytes_down - self._counted_bytes
        self._counted_bytes += received
        return received

    def choose_task(self, plan: Plan) -> None:
        """Raises: OtherTask if the site must not train this task; UserError."""
        choice = self.task_choice.choose(plan)
        scales = scales_of(plan.task.columns)
        if choice and scales and self._scales.setdefault(choice.run.run_id, scales) != scales:
            raise OtherTask("the run has changed the means or deviations of its columns")
        if choice != self.gate.choice:
            self.gate.choice = choice
            self.tasks.clear()
            self.trainers.clear()

    def drop_task(self) -> None:
        """Keep no code and no data in memory. A run that continues reads them again."""
        if self.gate.choice is not None:
            self.gate.choice = None
            self.tasks.clear()
            self.trainers.clear()
            self.task_choice.forget()

    def _open_and_record(self, plan: Plan) -> Task:
        task = self._open_task(plan)
        choice = self.gate.choice
        if choice is not None and self.gate.has_audit_log:
            self.gate.record("run", **run_record(plan, choice, task, self.gate.policy))
        self.overlap.check(plan.run.run_id if plan.run else "embedded", task)
        return task
