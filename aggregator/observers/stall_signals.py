"""Notices what slows a run down: trainings that fail, sites that are silent, and a busy leader."""

from collections import defaultdict
from collections.abc import Callable

from fluffle.aggregator.coordinator.effects import Effect, Hold, RecordFailure
from fluffle.aggregator.observers.base import Observer

#: The leader's work is measured in periods of this many seconds.
PERIOD_S = 20.0
#: With each answer, the longest pause so far is multiplied by this factor. So one night without
#: sites is forgotten.
_FORGETTING = 0.95


class StallSignals(Observer):
    """Numbers from which a display can tell why a run does not progress."""

    def __init__(self, clock: Callable[[], float]) -> None:
        """clock: returns real seconds since an arbitrary moment."""
        self._clock = clock
        #: The trainings that have failed since the last usable update, and the last reason.
        self.failed_in_a_row = 0
        self.failure = ""
        #: The longest of the recent pauses between two answers, in seconds.
        self.longest_pause_s = 0.0
        #: For each stage of the leader's work: its share of the last period.
        self.busy: dict[str, float] = {}
        self._answered_at = clock()
        self._period_began = clock()
        self._worked_s: defaultdict[str, float] = defaultdict(float)

    @property
    def pause_s(self) -> float:
        """The seconds since the last update or failure, or since this leader began."""
        return max(0.0, self._clock() - self._answered_at)

    def after(self, effect: Effect) -> None:
        """Note updates and failures."""
        if isinstance(effect, Hold):
            self.failed_in_a_row = 0
        elif isinstance(effect, RecordFailure):
            self.failed_in_a_row += 1
            self.failure = effect.failure.reason
        else:
            return
        self.longest_pause_s = max(self.pause_s, _FORGETTING * self.longest_pause_s)
        self._answered_at = self._clock()

    def timed(self, stage: str, seconds: float) -> None:
        """Add the stage's time to the present period."""
        self._worked_s[stage] += seconds

    def tick(self) -> None:
        """End the period if it is over."""
        length_s = self._clock() - self._period_began
        if length_s >= PERIOD_S:
            self.busy = {stage: min(1.0, s / length_s) for stage, s in self._worked_s.items()}
            self._worked_s.clear()
            self._period_began = self._clock()
