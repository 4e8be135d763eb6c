"""Finds out for how long a client's work has not moved, and logs where it stands if that is long.

A watch only compares what it sees with its last look. So a step costs the training no time, and
the result says nothing about the steps between two looks.
"""

import logging
import time
from collections.abc import Callable

from fluffle.base.durations import human_seconds
from fluffle.schemas.hang_timeout import FIRST_WARNING_S, SLOW_STEP_S, hang_timeout_s, recent_pauses
from fluffle.schemas.wire.pause_header import PauseReport
from fluffle.schemas.wire.transfer_progress import TransferProgress
from fluffle.worker.training.progress import Counter, WorkPhase, WorkProgress

_log = logging.getLogger(__name__)

#: The log names at most this many lines of the user's code.
_PLACES = 3


class WarningTimeout:
    """Knows which pauses are long for the trainings of one run."""

    def __init__(self, least_s: float, remedy: str) -> None:
        """least_s: no shorter pause is long. remedy: what to do if the work hangs."""
        self.remedy = remedy
        self._least_s = least_s
        self._pauses: tuple[float, ...] = ()

    @property
    def seconds(self) -> float:
        """The length from which on a pause is long."""
        pauses = self._pauses  # another thread may replace them
        return hang_timeout_s(pauses, self._least_s if pauses else FIRST_WARNING_S)

    def forget(self) -> None:
        """Forget the earlier trainings."""
        self._pauses = ()

    def learn(self, pause_s: float) -> None:
        """Take the longest pause of a training that has ended."""
        self._pauses = recent_pauses(self._pauses, pause_s)


class HangWatchdog:
    """Watches one training. Only one thread at a time may look."""

    #: How often the watches of this process have seen progress. This is the progress of a slot
    #: that waits for another one.
    _moves_of_all = 0

    def __init__(
        self,
        work_progress: WorkProgress,
        subject: str,
        patience: WarningTimeout,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """subject: how the log names the work, such as "version 7"."""
        self.work_progress = work_progress
        #: Where the work hangs, or "". For any thread.
        self.hang = ""
        self.subject = subject
        self._patience = patience
        self._clock = clock
        self._seen: object = None
        self._bytes = 0
        self._moved_at = self._bytes_moved_at = clock()
        self._longest_s = 0.0
        #: The loop of the last look, and the longest pause within it.
        self._loop: Counter | None = None
        self._longest_in_loop_s = 0.0
        #: The length of the present pause at its last warning.
        self._warned_s = 0.0

    def look(self, transfer: TransferProgress | None) -> PauseReport:
        """Returns what is known now. transfer: the progress of the connection."""
        now = self._clock()
        work_progress = self.work_progress
        counter = work_progress.counter
        step = counter() if counter else 0
        if transfer and work_progress.phase.is_transfer and transfer.furthest != self._bytes:
            self._bytes = transfer.furthest
            self._bytes_moved_at = now
        is_queued = step is None
        seen = work_progress.beats, self._bytes, step, is_queued and HangWatchdog._moves_of_all
        if seen != self._seen:
            self._seen = seen
            self._move(now)
            HangWatchdog._moves_of_all += not is_queued
        if counter is not self._loop:
            self._loop = counter
            self._longest_in_loop_s = 0.0
        pause_s = now - self._moved_at
        # A connection has its own warnings, and a job in a queue does not hang.
        if step is not None and not (
            work_progress.phase.is_transfer or work_progress.phase is WorkPhase.QUEUE
        ):
            self._longest_s = max(self._longest_s, pause_s)
            self._warn_if_long(pause_s, step)
        # The first step may compile, so only the second one shows that the loop runs.
        has_steps = (step or 0) > 1 and self._longest_in_loop_s < SLOW_STEP_S
        return PauseReport(int(pause_s), has_steps)

    def without_computation(self) -> PauseReport:
        """Returns the report for somebody who knows only the transfers, and when work began."""
        return PauseReport(int(self._clock() - self._bytes_moved_at))

    def end(self) -> None:
        """Note that the work has ended."""
        self._move(self._clock())
        HangWatchdog._moves_of_all += 1
        if self.work_progress.has_trained:
            self._patience.learn(self._longest_s)

    def _move(self, now: float) -> None:
        pause_s = now - self._moved_at
        if self.hang:
            _log.info(f"{self.subject}: the pause has ended after {human_seconds(pause_s)}")
        self._longest_in_loop_s = max(self._longest_in_loop_s, pause_s)
        self._moved_at = now
        self._warned_s = 0.0
        self.hang = ""

    def _warn_if_long(self, pause_s: float, step: int) -> None:
        if pause_s < self._patience.seconds:
            return
        where = f"while it {self.work_progress.phase.value}" + (
            f", at step {step:,}" if step else ""
        )
        stacks = {", called from ".join(one[:_PLACES]) for one in self.work_progress.places()}
        if stacks:
            where += f", in {' or in '.join(sorted(stacks))}"
        self.hang = f"has shown no progress for {human_seconds(pause_s)} {where}"
        if pause_s >= 2 * self._warned_s:
            self._warned_s = pause_s
            _log.warning(f"{self.subject}: the work {self.hang}. {self._patience.remedy}")
