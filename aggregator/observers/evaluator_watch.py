"""Notices that an evaluation is overdue, so that displays can name a missing evaluator."""

from collections.abc import Callable
from math import inf

from fluffle.aggregator.coordinator.coordinator import Coordinator
from fluffle.aggregator.coordinator.effects import Effect, RecordEvaluation
from fluffle.aggregator.coordinator.timers import FINAL_WAIT_S
from fluffle.aggregator.observers.base import Observer
from fluffle.aggregator.observers.presence import Presence
from fluffle.schemas.hang_timeout import DISPLAY_WARNING_S, hang_timeout_s
from fluffle.schemas.metrics.site_metrics import EVALUATOR, is_mean

#: An idle evaluator announces a version within this time, in seconds.
_ANNOUNCES_S = 10.0
_REMEDY = "start one with: fluffle evaluator"


class EvaluatorWatch(Observer):
    """Knows since when an evaluation is due."""

    def __init__(
        self, coordinator: Coordinator, presence: Presence, clock: Callable[[], float]
    ) -> None:
        self._coordinator = coordinator
        self._presence = presence
        self._clock = clock
        self._has_measured = coordinator.evaluations.stopping.yardstick == EVALUATOR
        #: The run's updates when the last evaluation arrived, the time then, and its duration.
        self._updates = coordinator.updates
        self._measured_at = -inf
        self._took_s = 0.0
        self._due_since = inf

    def after(self, effect: Effect) -> None:
        """Note an evaluator's result."""
        if isinstance(effect, RecordEvaluation) and not is_mean(effect.evaluation.worker):
            self._has_measured = True
            self._updates = self._coordinator.updates
            self._measured_at = self._clock()
            self._took_s = effect.evaluation.seconds
            self._due_since = inf

    def tick(self) -> None:
        """Note that an evaluation has become due."""
        coordinator = self._coordinator
        every = coordinator.experiment.evaluation.every_updates
        if self._due_since < inf or not every or coordinator.version < 0:
            return
        # Sites can do without an evaluator.
        is_expected = bool(coordinator.experiment.task.clients)
        is_next = coordinator.updates - self._updates >= every or coordinator.phase == "finishing"
        if is_next if self._has_measured else is_expected:
            self._due_since = self._clock()

    def sentence(self) -> str:
        """Returns what is missing, and the remedy; "" if no evaluation is overdue."""
        coordinator = self._coordinator
        failed = self._presence.failed_evaluations
        if failed.times and (failed.version, "finishing") == (
            coordinator.version,
            coordinator.phase,
        ):
            return (
                f"The training is over. The run waits up to {FINAL_WAIT_S:.0f} s for an evaluator "
                "that can measure its last version."
            )
        announced_at = self._presence.evaluator_heard_at
        has_begun = announced_at > self._measured_at
        since = max(self._due_since, announced_at)
        least_s = DISPLAY_WARNING_S if has_begun else _ANNOUNCES_S
        if self._clock() - since <= hang_timeout_s([self._took_s], least_s):
            return ""
        if self._has_measured or has_begun:
            return f"The evaluator's next result is overdue. If the evaluator has ended, {_REMEDY}."
        return f"No evaluator has joined the run. To measure the model and get curves, {_REMEDY}."
