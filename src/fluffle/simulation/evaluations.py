"""Evaluates the versions of a simulation. An evaluation takes no virtual time."""

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

from fluffle.base.checkpoint_fields import saved_fields
from fluffle.schemas import Evaluation, GlobalModel, Message
from fluffle.simulation.events import EventLog, Events
from fluffle.simulation.job_pool import PoolJob
from fluffle.simulation.jobs import WORKER, EvaluationJob
from fluffle.simulation.trainings import Trainings
from fluffle.worker.engines.registry import engine_for
from fluffle.worker.services.evaluations import evaluation_of
from fluffle.worker.services.evaluator import EvaluationSchedule


@dataclass(slots=True)
class DueEvaluation:
    """An evaluation that the aggregator has not received yet."""

    model: GlobalModel
    #: None until the run has waited for the job.
    result: Evaluation | None = None
    job: PoolJob[tuple[dict[str, float], int]] = field(init=False)


class Evaluations:
    """Lets the pool measure the versions that are due, and sends the results to the aggregator."""

    SAVED = saved_fields("_cadence")

    def __init__(
        self,
        events: Events,
        trainings: Trainings,
        log: EventLog,
        *,
        submit: Callable[[Message], None],
        next_timer: Callable[[], float],
    ) -> None:
        """next_timer: a function that returns the time of the aggregator's next timer."""
        self._events = events
        self._trainings = trainings
        self._log = log
        self._submit = submit
        self._next_timer = next_timer
        self._cadence = EvaluationSchedule()

    def begin(self, model: GlobalModel) -> DueEvaluation | None:
        """Begin to measure this model, if its evaluation is due. The caller must ``schedule`` the
        evaluation.
        """
        if not self._cadence.due(model):
            return None
        due = DueEvaluation(model)
        self._measure(due)
        return due

    def schedule(self, due: DueEvaluation) -> None:
        """Send the result at the present virtual time, after all events that are scheduled now."""
        self._events.at(self._events.now, partial(self._send, due), due)

    def resume(self, due: DueEvaluation) -> None:
        """Continue an evaluation from a checkpoint."""
        if due.result is None:
            self._measure(due)
        self.schedule(due)

    def _measure(self, due: DueEvaluation) -> None:
        plan = due.model.plan
        reads = plan.keeps_state and engine_for(plan).evaluates_with_states
        measuring = EvaluationJob(due.model, self._trainings.states if reads else None)
        due.job = self._trainings.pool.submit(self._events.now, lambda: measuring, stays=reads)
        # If the task may read the clients' states, wait now, because the next event may change
        # these states.
        if reads:
            due.result = self._wait(due)

    def _wait(self, due: DueEvaluation) -> Evaluation:
        return evaluation_of(due.model, WORKER, *self._trainings.pool.wait(due.job))

    def _send(self, due: DueEvaluation) -> None:
        self._trainings.bundles.begin_if_due(min(self._events.next_at, self._next_timer()))
        evaluation = due.result or self._wait(due)
        self._cadence.measured(evaluation)
        version = {"version": due.model.version}
        self._log.note("evaluated", **(version | evaluation.metrics | version))
        self._submit(evaluation)
