"""Computes when the coordinator must be called again, in seconds of the caller's clock.

A timer's time is computed twice: when the timer is requested, and when the coordinator checks
whether it is due. The two computations must be exactly the same. With a rounding error, a timer
that is due could look as if it were not due. A virtual clock would then call this timer forever.
"""

from fluffle.base.checkpoint_fields import saved_fields
from fluffle.schemas import Experiment

#: The first number is the time for which a finished run waits for its last evaluation. The second
#: number is the interval at which the run publishes the last version again, for an evaluator that
#: has just returned.
FINAL_WAIT_S = 60.0
FINAL_AGAIN_S = 5.0
#: If no evaluator is heard within this time after the start, a run of sites goes on without one.
EVALUATOR_WAIT_S = 10.0
#: After each answer, clients that were asked have this time for a first report. The worker may just
#: have taken another turn, and reports a training only after two seconds.
_QUIET_S = 5.0

_NEVER = float("inf")


class Timers:
    """Knows the times of a run's deadlines. before_s: the duration of the run before this
    aggregator started.
    """

    SAVED = saved_fields(
        "deadline", "decide_at", "_before_s", "_started_at", "_held_since", "_waits_until"
    )

    def __init__(self, experiment: Experiment, before_s: float) -> None:
        self._experiment = experiment
        self._before_s = before_s
        self._started_at = 0.0
        self._held_since: float | None = None
        self._waits_until = _NEVER
        #: The time for which an update may wait before a partial checkpoint.
        self.hold_s = experiment.aggregation.hold_s
        #: The time when the buffer closes without a quorum. In a run that is finishing: the time to
        #: publish the last version again.
        self.deadline = _NEVER
        #: The time at which the present wait for the next version must be decided again.
        self.decide_at = _NEVER

    def start(self, now: float) -> None:
        """Start the clock of the run."""
        self._started_at = now

    def elapsed_s(self, now: float) -> float:
        """Returns the run's duration so far in seconds, including earlier starts."""
        return self._before_s + now - self._started_at

    def time_of(self, elapsed_s: float) -> float:
        """Returns the time at which the run has lasted so many seconds."""
        return self._started_at + elapsed_s - self._before_s

    def evaluator_due_at(self) -> float:
        """Returns the time until which an evaluator that nobody has heard yet may still come."""
        return self._started_at + (0.0 if self._experiment.task.is_absent else EVALUATOR_WAIT_S)

    def restart_deadline(self, now: float) -> None:
        """Begin to measure the time until the deadline of a new buffer."""
        self.deadline = now + self._experiment.deadline_s

    def await_trainings(self, now: float) -> None:
        """Move a deadline that is not fixed, so that a training that begins now can be reported."""
        if self._experiment.awaits_trainings:
            self.deadline = max(self.deadline, now + _QUIET_S)

    def hold(self, now: float) -> None:
        """Begin to measure how long updates wait for the ledger. The time starts when the first
        update after ``release`` arrives.
        """
        if self._held_since is None:
            self._held_since = now

    def release(self) -> None:
        """End the measurement of ``hold``, because no update waits for the ledger any more."""
        self._held_since = None

    def wait_for_evaluation(self, now: float) -> None:
        """Start to wait for the evaluation of the last version."""
        self._waits_until = now + FINAL_WAIT_S
        self.deadline = now + FINAL_AGAIN_S

    def waits_on(self, now: float) -> bool:
        """Returns whether the run should wait longer for the evaluation of its last version. If the
        result is True, also sets the next deadline.
        """
        if now >= self._waits_until:
            return False
        self.deadline = min(self._waits_until, now + FINAL_AGAIN_S)
        return True

    def save_at(self) -> float:
        """Returns the time when the open buffer must be saved."""
        held = self._held_since
        return _NEVER if held is None else held + self.hold_s

    def ends_at(self) -> float:
        """Returns the time when ``max_minutes`` have passed."""
        minutes = self._experiment.experiment.max_minutes
        return _NEVER if minutes is None else self.time_of(minutes * 60)

    def next(self, running: bool, turns: float) -> float:
        """Returns the time of the next deadline. ``turns``: when the next turn times out."""
        if running:
            return min(self.decide_at, turns, self.save_at(), self.ends_at())
        return min(self.deadline, turns)
