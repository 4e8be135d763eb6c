"""Tells the aggregator that a site is at work, and for how long this work has not moved."""

import logging
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial

from fluffle.base.threads import background_thread
from fluffle.broker import Closed, Envelope
from fluffle.schemas import Event, RunStamp, UserError
from fluffle.schemas.hang_timeout import FIRST_WAIT_S, SITE_WARNING_S
from fluffle.schemas.wire.pause_header import PauseReport
from fluffle.site.gate.gate import Gate
from fluffle.worker.services.hang_watchdog import HangWatchdog, WarningTimeout
from fluffle.worker.services.heartbeats import LONG_S, OFTEN_S
from fluffle.worker.training.progress import WorkPhase, track_progress

_log = logging.getLogger(__name__)

_REMEDY = (
    "If this is longer than it should take, check the code and the drive with the data, then stop "
    "the site and start it again."
)


class ProgressReporter:
    """Watches the work of a site's thread."""

    def __init__(
        self, gate: Gate, client: str, stop: threading.Event, abandon: Callable[[], None]
    ) -> None:
        """stop: set when the site should stop.
        abandon: called in another thread if the site should stop, but its work hangs.
        """
        self._gate = gate
        self._client = client
        self._stop = stop
        self._abandon = abandon
        self._run_id = ""
        self._patience = WarningTimeout(SITE_WARNING_S, _REMEDY)
        self._watch: HangWatchdog | None = None
        #: What the last look at the present work has shown. For any thread.
        self.pause_report: PauseReport | None = None

    @property
    def hang(self) -> str:
        """As ``HangWatchdog.hang``."""
        watch = self._watch
        return watch.hang if watch else ""

    @property
    def is_queued(self) -> bool:
        """Whether the work waits for the job of the site's launcher."""
        watch = self._watch
        return watch is not None and watch.work_progress.phase is WorkPhase.QUEUE

    @contextmanager
    def during(self, run: RunStamp, version: int) -> Iterator[None]:
        """Inside this context, another thread reports this thread's work, unless it is short."""
        if run.run_id != self._run_id:
            self._run_id = run.run_id
            self._patience.forget()
        yield from self._watching(run, f"version {version}", self._patience)

    @contextmanager
    def during_request(self, subject: str, run: RunStamp | None) -> Iterator[None]:
        """As ``during``. run: one in which the site trains, and which must not go on without it."""
        timeout = WarningTimeout(SITE_WARNING_S, _REMEDY)
        yield from self._watching(run, f"the {subject}", timeout, is_request=True)

    def _watching(
        self, run: RunStamp | None, subject: str, timeout: WarningTimeout, is_request: bool = False
    ) -> Iterator[None]:
        with track_progress() as work_progress:
            watch = self._watch = HangWatchdog(work_progress, subject, timeout)
            try:
                with background_thread(partial(self._report, run, watch, is_request), "reports"):
                    yield
            finally:
                watch.end()
                self.pause_report = None

    def name_version(self, version: int) -> None:
        """Name this version in the log, because a download may bring a newer one."""
        assert self._watch is not None, "only called during the work"
        self._watch.subject = f"version {version}"

    def _report(
        self, run: RunStamp | None, watch: HangWatchdog, is_request: bool, done: threading.Event
    ) -> None:
        site = self._client
        pause_s = LONG_S
        is_logged = False
        while not done.wait(pause_s):
            pause_s = OFTEN_S
            transfer = self._gate.progress()
            pause_report = self.pause_report = watch.look(transfer)
            if watch.hang and self._stop.is_set():
                self._leave(run)
                return
            if watch.work_progress.is_given_up:  # or the aggregator would wait for the site again
                continue
            reports = [pause_report, watch.without_computation()]
            if is_request:  # the aggregator would compare its pauses with those of trainings
                reports = [PauseReport(0) if one.seconds < FIRST_WAIT_S else one for one in reports]
            # A stalled download is no work, so that a lost model is published again.
            if run and (
                is_request or watch.work_progress.phase is not WorkPhase.DOWNLOAD or transfer
            ):
                event = Event(run=run, kind="training", worker=site, client=site, slots=1)
                with suppress(Closed, UserError):  # the site's own thread meets the same error
                    is_logged |= self._gate.report(
                        event, reports[0], reports[1], is_logged, self.is_queued
                    )

    def _leave(self, run: RunStamp | None) -> None:
        _log.warning("the site stops without an answer, because its work shows no progress")
        with suppress(Closed, UserError):
            if run is not None:
                self._gate.emit(Envelope.of(Event(run=run, kind="left", worker=self._client)))
        self._abandon()
