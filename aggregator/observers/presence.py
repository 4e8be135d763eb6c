"""Knows which workers and sites are present, according to the events that they send.

Events may be lost or false. So this module only informs people.
"""

import logging
import math
import time
from collections.abc import Callable, Container, Mapping
from itertools import islice

from fluffle.aggregator.ledger.facts.failed_evaluations import FailedEvaluations
from fluffle.aggregator.observers.site_health import HealthWatch
from fluffle.aggregator.observers.slow_links import SlowLinks
from fluffle.schemas import Event
from fluffle.schemas.codec import one_line
from fluffle.schemas.study.proposals import TRAININGS_DONE
from fluffle.schemas.wire.transfer_progress import QUEUED, TransferProgress

_log = logging.getLogger(__name__)

#: The log gets at most ``LINES`` lines in ``EVERY_S`` seconds, and one more line with the number of
#: omitted lines.
LINES = 10
EVERY_S = 30.0
#: The time in seconds within which a worker that receives turns should join or answer.
SILENT_S = 60.0
#: The number of names that are remembered. A real federation has fewer names, but an attacker may
#: send more names.
MAX_REMEMBERED = 10_000
#: The progress of a transfer is shown for this time, in seconds, unless a newer message arrives.
_TRANSFER_S = 30.0
#: The broker's count of workers may be so many seconds old.
_COUNTED_S = 6.0
#: After an outage of the broker, workers have connected again within this time, in seconds.
_RETURN_S = 20.0
#: Displays name a lost worker for this time, in seconds.
_LOST_SHOWN_S = 3600.0


class Presence:
    """Logs workers and sites that join or leave, and lists those that are present."""

    def __init__(
        self,
        clock: Callable[[], float],
        is_silent: Callable[[str, float], bool] = lambda *_: False,
        sites: Container[str] = (),
        rests: Callable[[str, float], bool] = lambda *_: False,
        on_lost: Callable[[str, float], None] = lambda *_: None,
    ) -> None:
        """clock: returns the time in seconds since an arbitrary moment.
        is_silent, rests: as in ``Workers``. sites: the names of those who take no turns.
        on_lost: called with a worker that has vanished, and the Unix time of its last message.
        """
        self._rests = rests
        self._on_lost = on_lost
        self._is_silent = is_silent
        self._sites = sites
        self._clock = clock
        #: The slots of each present worker, in the order of their last messages.
        self._slots: dict[str, int] = {}
        #: For each client: the worker that last reported a training of this client, and the time of
        #: the report, by ``clock``.
        self._trainers: dict[str, tuple[str, float]] = {}
        #: For each name: the time of the last message, in Unix time.
        self.last_heard: dict[str, float] = {}
        #: The same for each present worker, and for any evaluator, by ``clock``.
        self._heard: dict[str, float] = {}
        self.evaluator_heard_at = -math.inf
        self.failed_evaluations = FailedEvaluations()
        #: For each worker that cannot take part: the reason.
        self._unable: dict[str, str] = {}
        #: Until they are heard again: the workers whose process has died, and those that have
        #: vanished, each with the time at which this was noticed.
        self._ended: set[str] = set()
        self._lost: dict[str, float] = {}
        self._watched_at = clock()
        #: Until then, a worker's silence says nothing.
        self._excused_until = -math.inf
        #: The workers that have stood by.
        self._on_standby: set[str] = set()
        #: For each present worker that has named it: the device on which it trains.
        self.trained_on: dict[str, str] = {}
        self._transfers: dict[str, tuple[TransferProgress, float]] = {}
        self.health = HealthWatch(clock)
        self.slow_links = SlowLinks(MAX_REMEMBERED)
        self._since = clock()
        #: The number of workers that receive turns, according to the broker; None if unknown.
        self.takers: int | None = None
        #: For each present problem: when it began. Infinity after the problem was logged.
        self._began: dict[str, float] = {}
        self._lines = self._more = 0

    @property
    def workers(self) -> int:
        """The number of present workers."""
        return len(self._present())

    @property
    def pooled_workers(self) -> int:
        """The number of present workers that are no sites."""
        return sum(name not in self._sites for name in self._present())

    @property
    def slots(self) -> int:
        """The number of slots of all present workers together."""
        return sum(self._present().values())

    def _present(self) -> dict[str, int]:
        now = self._clock()
        # Displays call this from other threads.
        heard = self._heard.copy()
        found = {
            name: slots
            for name, slots in self._slots.copy().items()
            if name not in self._lost
            and not (self._is_silent(name, now) or self.health.is_silent(name, now))
        }
        # A killed worker says nothing, but the broker counts it no longer.
        pooled = [name for name in found if name not in self._sites and not self._rests(name, now)]
        pooled.sort(key=lambda name: -heard.get(name, 0))
        for name in () if self.takers is None else pooled[self.takers :]:
            if now - heard.get(name, now) > _COUNTED_S:
                del found[name]
        return found

    def newest(self, most: int) -> list[tuple[str, int, float]]:
        """For each present worker, returns its name, its slots and the time of its last message.
        The worker with the newest message comes first.
        """
        newest = islice(reversed(self._present().items()), most)
        return [(name, slots, self.last_heard.get(name, 0.0)) for name, slots in newest]

    def lately_lost(self, most: int) -> list[str]:
        """Returns the workers that have vanished without a goodbye, the last one first."""
        since = self._clock() - _LOST_SHOWN_S
        return [name for name, at in islice(reversed(self._lost.items()), most) if at > since]

    def trainers(self, issued: Mapping[str, float]) -> dict[str, str]:
        """Returns for these clients the present workers that have reported to train them.

        issued: for each client, when it has got its turn.
        """
        present = self._present()
        reports = {client: self._trainers[client] for client in issued if client in self._trainers}
        return {
            client: worker
            for client, (worker, at) in reports.items()
            if at >= issued[client] and worker in present
        }

    def transfer_of(self, name: str) -> str:
        """Returns how far the download or upload of a worker or site is; "" if it has none."""
        progress, at = self._transfers.get(name, ("", -math.inf))
        return str(progress) if self._clock() - at < _TRANSFER_S else ""

    def saw(self, client: str) -> None:
        """Record that a message of this client has arrived."""
        self._transfers.pop(client, None)
        if client in self.last_heard or len(self.last_heard) < MAX_REMEMBERED:
            self.last_heard[client] = time.time()

    def answered(self, worker: str) -> None:
        """Record that a pooled worker has answered a turn."""
        if worker in self._slots and worker not in self._sites:
            self._is_there(worker)
            self.last_heard[worker] = time.time()

    def add_plain_client(self, site: str) -> None:
        """Count a site that answers, although it has never said that it has joined."""
        self._slots.setdefault(site, 1)

    def crashed(self, worker: str) -> None:
        """Record that a worker's process has died. Its next one may already have joined."""
        if worker in self._slots:
            self._ended.add(worker)

    def _is_there(self, worker: str) -> None:
        self._heard[worker] = self._clock()
        self._ended.discard(worker)
        self._lost.pop(worker, None)

    def hear(
        self, event: Event, device: str = "", progress: TransferProgress | None = None
    ) -> None:
        """Record what an event reports, for example that a worker has joined. Log only news that
        was not known yet.

        device: what the worker trains on, if the event's header names it.
        """
        self.saw(event.worker)
        if event.kind == "unable":
            why = event.reason or "the worker gave no reason"
            if self._unable.get(event.worker) != why and len(self._unable) < MAX_REMEMBERED:
                self._unable[event.worker] = why
                if why == TRAININGS_DONE:
                    _log.info(f"{event.worker}: {why}")
                else:
                    said = f"worker {event.worker} cannot take part: {why}"
                    _log.warning(said, extra={"kind": "unable"})
        elif event.kind == "left":
            self.trained_on.pop(event.worker, None)
            self._heard.pop(event.worker, None)
            self._lost.pop(event.worker, None)
            if self._slots.pop(event.worker, None) is not None and not event.reason:
                self._tell(f"worker {event.worker} left")
            elif event.reason and len(self._on_standby) < MAX_REMEMBERED:
                if not self._on_standby:
                    _log.info(f"some workers stand by, because {one_line(event.reason)}")
                self._on_standby.add(event.worker)
        elif event.worker in self._slots or len(self._slots) < MAX_REMEMBERED:
            slots = event.slots or 1
            before = self._slots.pop(event.worker, None)
            self._slots[event.worker] = slots
            self._is_there(event.worker)
            if device:
                self.trained_on[event.worker] = device
            if progress:
                self._transfers[event.worker] = progress, self._clock()
            if progress and progress != QUEUED:
                self.slow_links.hear(event.worker, self._clock())
            has_room = event.client in self._trainers or len(self._trainers) < MAX_REMEMBERED
            if event.kind == "training" and event.client is not None and has_room:
                self._trainers[event.client] = event.worker, self._clock()
            if before is None and event.worker in self._on_standby:
                self._tell(f"worker {event.worker} now has room, and takes turns")
            elif before != slots:
                noun = "slots" if slots > 1 else "slot"
                self._tell(f"worker {event.worker} joined ({slots} {noun})")

    def watch(self, takers: int | None, turns: int = 0, can_hear: bool = True) -> None:
        """Find the workers that have vanished. Log once if no worker is connected, or if workers
        receive turns but send nothing.

        takers: the number of workers that receive turns, according to the broker; None if unknown.
        turns: the number of open turns. can_hear: False while the broker cannot be used.
        """
        self.takers = takers
        self._find_lost(can_hear)
        if self._lasts("nobody connected", takers == 0 and turns > 0):
            _log.warning(
                "no worker is connected, and %s. Start a worker with: fluffle worker. "
                "If workers have ended, read their logs",
                "1 turn waits" if turns == 1 else f"{turns} turns wait",
            )
        if self._lasts("nobody answers", bool(takers) and not self.last_heard):
            _log.warning(
                "workers are connected, but no worker has answered for %d s. Building a large "
                "model can take this long. Otherwise, read the workers' logs",
                SILENT_S,
            )

    def _find_lost(self, can_hear: bool) -> None:
        now = self._clock()
        # A leader that has been held up has not yet read what has arrived meanwhile.
        if not can_hear or now - self._watched_at > _COUNTED_S:
            self._excused_until = now + _RETURN_S
        self._watched_at = now
        if now < self._excused_until:
            return
        present = self._present().keys() - self._ended
        for name in sorted(self._slots.keys() - present - self._lost.keys()):
            if name not in self._sites and now - self._heard[name] > _COUNTED_S:
                self._lost[name] = now
                self._on_lost(name, self.last_heard.get(name, 0.0))

    def _lasts(self, problem: str, exists: bool) -> bool:
        """Returns True once for each problem that has existed for ``SILENT_S`` seconds."""
        if not exists:
            self._began.pop(problem, None)
            return False
        if self._clock() - self._began.setdefault(problem, self._clock()) < SILENT_S:
            return False
        self._began[problem] = math.inf
        return True

    def flush(self) -> None:
        """If lines were left out of the log, log their number from time to time."""
        if self._clock() - self._since >= EVERY_S:
            if self._more:
                here = f"Now there are {self.workers} workers, with {self.slots} slots in total"
                _log.info(
                    f"Workers joined or left {self._more} more times. The log does not show these "
                    f"events. {here}."
                )
            self._since = self._clock()
            self._lines = 0
            self._more = 0

    def _tell(self, text: str) -> None:
        self.flush()
        if self._lines < LINES:
            self._lines += 1
            _log.info(text)
        else:
            self._more += 1
