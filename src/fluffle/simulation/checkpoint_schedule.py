"""Decides when a simulation saves a checkpoint."""

import math
import os
import time
from collections.abc import Callable

from fluffle.base.durations import seconds_of
from fluffle.base.sizes import MIB
from fluffle.schemas import Experiment, UserError

#: The environment variable that sets the real time between two checkpoints.
EVERY = "FLUFFLE_CHECKPOINT_EVERY"
_USUAL_S = 120.0
#: A run that pauses at each checkpoint must start again each time, so it saves less often.
_BETWEEN_PAUSES_S = 300.0
#: Unless the user sets the time, a run works at least this many times as long as a checkpoint
#: takes. So checkpoints take about 2 % of a run, or less.
_WORK_PER_CHECKPOINT = 50
#: The speed from which the time of a checkpoint is estimated, and the size below which this time
#: does not matter.
_BYTES_PER_S = 200 * MIB
_SMALL_BYTES = 16 * MIB


class CheckpointSchedule:
    """A checkpoint is due every few minutes, and shortly before a limit ends the run. The end
    changes the run's state, so a run with a higher limit must continue from before it.
    """

    def __init__(self, experiment: Experiment, pauses: bool) -> None:
        """pauses: as in ``RunContext``. Raises: UserError if ``EVERY`` is not a duration."""
        self._pauses = pauses
        self._chosen_s = chosen_interval_s()
        self._usual_s = _BETWEEN_PAUSES_S if pauses else _USUAL_S
        limits = experiment.experiment
        self._last_but_one = limits.versions - 1
        self._ends_at = math.inf if limits.max_minutes is None else limits.max_minutes * 60
        self._was_near_end = False
        self._first_version: int | None = None
        self._saved_at = time.monotonic()
        self._due: float = self._saved_at + (self._chosen_s or self._usual_s)

    def is_due(self, version: int, next_at: float, size: Callable[[], int]) -> bool:
        """Returns whether to save a checkpoint now.

        next_at: the virtual time to which the clock will jump next.
        size: a function that returns about how many bytes the checkpoint would have.
        """
        if self._first_version is None:
            self._first_version = version
        is_near_end = 0 < version == self._last_but_one or self._ends_at <= next_at < math.inf
        comes_near_end = is_near_end and not self._was_near_end
        self._was_near_end = is_near_end
        now = time.monotonic()
        if not comes_near_end and now < self._due:
            return False
        if self._chosen_s is not None or (needed := size()) <= _SMALL_BYTES:
            return True
        pays_at = self._saved_at + _WORK_PER_CHECKPOINT * needed / _BYTES_PER_S
        self._due = max(self._due, pays_at)
        return now >= pays_at

    def pauses_at(self, version: int) -> bool:
        """Returns whether the run stops after the checkpoint that is due. It first makes a version,
        so that it always gets further.
        """
        return self._pauses and version != self._first_version and not self._was_near_end

    def saved(self, took_s: float) -> None:
        """Begin to wait for the next checkpoint. took_s: how long the last one took."""
        wait_s = self._chosen_s or max(self._usual_s, _WORK_PER_CHECKPOINT * took_s)
        self._saved_at = time.monotonic()
        self._due = self._saved_at + wait_s


def chosen_interval_s() -> float | None:
    """Returns the time that ``EVERY`` sets, or None."""
    text = os.environ.get(EVERY)
    try:
        return seconds_of(text) if text else None
    except UserError as error:
        raise UserError(f"{EVERY}: {error}") from None
