"""Decides which events a worker sends during its work. These events say that a training takes long,
and that the worker is alive.

These events are for people who watch a run, and let a round wait for a slow client. They may be
lost. Workers do not report short trainings, so that thousands of workers cost the aggregator
little.
"""

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import NamedTuple

from fluffle.schemas.hang_timeout import FIRST_REPORT_S, WORKER_WARNING_S
from fluffle.schemas.wire.pause_header import PauseReport
from fluffle.schemas.wire.transfer_progress import TransferProgress
from fluffle.worker.services.hang_watchdog import HangWatchdog, WarningTimeout
from fluffle.worker.training.progress import WorkPhase, track_progress

#: The time in seconds after which a worker reports a training.
LONG_S = FIRST_REPORT_S
#: The time in seconds after which a worker reports a long training again. At the same
#: interval, a worker without long trainings reports that it is alive.
AGAIN_S = 60.0
#: The same during a transfer, whose progress people watch.
OFTEN_S = 5.0
#: While it trains, a worker promises its next heartbeat within this share of its youngest
#: training's age, but not sooner than after so many seconds. So the leader soon misses a vanished
#: machine.
_HEARTBEAT_SHARE = 0.25
_HEARTBEAT_S = 3.0
_REMEDY = (
    "If this is longer than it should take, check the code and the drive with the data, then stop "
    "this process and start it again."
)


class LongTraining(NamedTuple):
    """What a worker reports about a training."""

    client: str
    pause_report: PauseReport


@dataclass(eq=False)
class _Turn:
    client: str
    watch: HangWatchdog
    #: The times of the next look at its progress, and of its next report.
    look_at: float
    report_at: float
    began_at: float
    is_wanted: Callable[[], bool]
    examples: int = 0


class Heartbeats:
    """Knows which clients a worker is training now, and when the worker should report these
    trainings to the aggregator. Thread-safe.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        """clock: returns the time in seconds since an arbitrary moment."""
        self._clock = clock
        self._lock = threading.Lock()
        self._turns: list[_Turn] = []
        self._patience = WarningTimeout(WORKER_WARNING_S, _REMEDY)
        self._quiet_since = clock()

    def forget_pauses(self) -> None:
        """Call this for a new run, whose trainings may have other pauses."""
        with self._lock:
            self._patience.forget()

    @contextmanager
    def on(self, client: str, is_wanted: Callable[[], bool] = lambda: True) -> Iterator[None]:
        """Inside this context, this thread's work counts as the client's training. It is not
        reported while ``is_wanted`` returns False, because the client may have its next turn.
        """
        with track_progress() as work_progress:
            watch = HangWatchdog(work_progress, f"client {client}", self._patience, self._clock)
            now = self._clock()
            turn = _Turn(client, watch, now + LONG_S, now + LONG_S, now, is_wanted)
            with self._lock:
                self._turns.append(turn)
            try:
                yield
            finally:
                with self._lock:
                    self._turns.remove(turn)
                    watch.end()

    def note_examples(self, client: str, examples: int) -> None:
        """Note the size of a client that is being trained."""
        with self._lock:
            for turn in self._turns:
                if turn.client == client:
                    turn.examples = examples

    def examples_of(self, client: str | None) -> int:
        """Returns what ``note_examples`` has noted, or 0."""
        with self._lock:
            return max((turn.examples for turn in self._turns if turn.client == client), default=0)

    def excuse_pause(self) -> None:
        """Note that the whole process has stood still, so its trainings do not hang."""
        with self._lock:
            for turn in self._turns:
                turn.watch.work_progress.beats += 1

    def report_again(self) -> None:
        """Make the reports of all turns due that have their model, for a new leader."""
        with self._lock:
            for turn in self._turns:
                if turn.watch.work_progress.phase is not WorkPhase.DOWNLOAD:
                    turn.report_at = self._clock()

    def next_heartbeat_s(self) -> int | None:
        """Returns within how many seconds the worker should be heard again; None without a turn."""
        with self._lock:
            began_at = max((turn.began_at for turn in self._turns), default=None)
        if began_at is None:
            return None
        return int(min(AGAIN_S, max(_HEARTBEAT_S, _HEARTBEAT_SHARE * (self._clock() - began_at))))

    def if_all_hang(self) -> list[str]:
        """Returns the clients that are being trained if all of them are in a long pause."""
        with self._lock:
            pauses = [turn.watch.look(None).seconds for turn in self._turns]
            is_long = min(pauses, default=0) >= self._patience.seconds
            return [turn.client for turn in self._turns] if is_long else []

    def news(self, transfer: TransferProgress | None = None) -> list[LongTraining | None]:
        """Returns the trainings that take long and should be reported to the aggregator now. If an
        entry is None, the worker should only report that it is alive.

        transfer: the worker's present download or upload.
        """
        now = self._clock()
        due: list[tuple[_Turn, PauseReport]] = []
        with self._lock:
            for turn in self._turns:
                # Without its model, a turn is reported only during a transfer, so that the
                # aggregator publishes a lost model again.
                has_model = turn.watch.work_progress.phase is not WorkPhase.DOWNLOAD
                is_due = now >= turn.report_at and (has_model or transfer is not None)
                if is_due or now >= turn.look_at:
                    turn.look_at = now + OFTEN_S
                    pause_report = turn.watch.look(transfer)
                if is_due:
                    turn.report_at = now + AGAIN_S
                    due.append((turn, pause_report))
        found: list[LongTraining | None] = [
            LongTraining(turn.client, report) for turn, report in due if turn.is_wanted()
        ]
        if not found and now - self._quiet_since >= (OFTEN_S if transfer else AGAIN_S):
            found.append(None)
        if found:
            self._quiet_since = now
        return found
