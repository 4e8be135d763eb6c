"""Collects what the leader hears of pooled workers, and writes it to the ledger in batches."""

import math
import time
from collections.abc import Callable

from fluffle.aggregator.ledger.machine_records import End, Faults, Stay
from fluffle.aggregator.ledger.writer import Ledger
from fluffle.schemas.codec import one_line

#: The most rows in each table, because a worker chooses its name. The hours of further workers are
#: estimated from their updates.
MAX_ROWS = 10_000
#: Without versions, the log is written at this interval, in seconds.
_EVERY_S = 10.0
#: A later heartbeat alone causes no transaction sooner than this, in seconds, because a fast run
#: would commit twice for each version.
_SOONEST_S = 1.0
#: An idle worker reports once a minute. If one that seemed lost is heard within this time, in
#: seconds, it was never away.
_MISTAKEN_S = 90.0


class MachineLog:
    """Records when each worker was present, and the failures that were its own."""

    def __init__(
        self, ledger: Ledger, elapsed_s: Callable[[], float], now: Callable[[], float] = time.time
    ) -> None:
        """elapsed_s: the run's clock, which paces the writes. now: the time since 1970."""
        self._ledger = ledger
        self._elapsed_s = elapsed_s
        self._now = now
        self._room = MAX_ROWS - len(ledger.worker_stays())
        self._present: dict[str, Stay] = {}
        #: The stays that have ended without a goodbye, and when this was noticed.
        self._lost: dict[str, tuple[Stay, float]] = {}
        self._faults = ledger.worker_faults()
        self._new_stays: dict[tuple[str, float], Stay] = {}
        self._new_faults: dict[str, Faults] = {}
        #: Whether a worker has joined, left or failed since the last write.
        self._has_news = False
        self._written_s = -math.inf

    def heard(self, worker: str, slots: int, device: str) -> None:
        """Take a heartbeat. device: empty if the worker has not named it this time."""
        now = self._now()
        self.answered(worker)
        stay = self._present.get(worker)
        if stay is None:
            if self._room <= 0:
                return
            self._room -= 1
            stay = self._present[worker] = Stay(worker, self._ledger.epoch, now, now)
            self._has_news = True
        self._has_news |= device not in ("", stay.device)
        stay.heard_at = max(stay.heard_at, now)
        stay.slots = slots or stay.slots
        stay.device = device or stay.device
        self._new_stays[worker, stay.began_at] = stay
        if self._elapsed_s() - self._written_s >= _EVERY_S:
            self.flush()

    def left(self, worker: str, stands_by: bool = False) -> None:
        """Take a worker's goodbye. One that stands by has offered no slot."""
        self.answered(worker)
        if stay := self._present.pop(worker, None):
            stay.slots = 0 if stands_by else stay.slots
            self._set_end(stay, End.LEFT, self._now())

    def lost(self, worker: str, heard_at: float) -> None:
        """Take a worker that has vanished. heard_at: the time of its last message."""
        if stay := self._present.pop(worker, None):
            self._lost[worker] = stay, self._now()
            self._set_end(stay, End.LOST, heard_at)

    def answered(self, worker: str) -> None:
        """Take any sign of life, which may show that the worker was not lost."""
        if worker in self._lost:
            stay, noticed_at = self._lost.pop(worker)
            if self._now() - noticed_at <= _MISTAKEN_S:
                self._present[worker] = stay
                self._set_end(stay, End.OPEN, self._now())

    def _set_end(self, stay: Stay, end: End, heard_at: float) -> None:
        stay.end, stay.heard_at = end, max(stay.heard_at, heard_at)
        self._new_stays[stay.worker, stay.began_at] = stay
        self._has_news = True

    def failed(self, worker: str, client: str, reason: str) -> None:
        """Take a crash, a refusal, or a failed training that another worker has made good."""
        if worker in self._faults or len(self._faults) < MAX_ROWS:
            faults = self._new_faults[worker] = self._faults.setdefault(worker, Faults(worker))
            faults.times += 1
            faults.client, faults.reason = client, one_line(reason)
            self._has_news = True

    def flush_news(self) -> None:
        """Write soon who has joined, because the next leader waits only for these workers."""
        if self._has_news and self._elapsed_s() - self._written_s >= _SOONEST_S:
            self.flush()

    def flush(self) -> None:
        """Write what is new. Raises: StaleLeader, UserError."""
        now_s = self._elapsed_s()
        if self._has_news or (self._new_stays and now_s - self._written_s >= _SOONEST_S):
            self._ledger.record_workers(self._new_stays.values(), self._new_faults.values())
            self._new_stays, self._new_faults = {}, {}
            self._has_news, self._written_s = False, now_s
