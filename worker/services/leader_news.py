"""Knows what the newest model says to this worker (``schemas.wire.worker_news``)."""

import threading
from math import inf
from typing import NamedTuple

from fluffle.broker import WorkerPort
from fluffle.schemas import Assignment
from fluffle.schemas.wire.worker_news import WorkerNews, worker_key
from fluffle.worker.services.threads import Threads


class _Read(NamedTuple):
    #: The model's id, and the run and epoch of its leader.
    model: str = ""
    leader: tuple[object, object] = ("", 0)
    news: WorkerNews = WorkerNews()
    arrived_at: float = 0.0


class LeaderNews:
    """All slots of a worker share one object. Thread-safe."""

    def __init__(self, port: WorkerPort, worker: str, threads: Threads) -> None:
        self._port = port
        self._key = worker_key(worker)
        self._threads = threads
        self._lock = threading.Lock()
        self._read = _Read()

    def refresh(self) -> _Read:
        """Call this when a model arrives, because its times count from then."""
        newest = self._port.newest_model()
        with self._lock:
            if newest is not None and newest.message_id != self._read.model:
                news = WorkerNews.of(newest.headers)
                leader = newest.headers.get("run_id"), newest.headers.get("epoch")
                self._read = _Read(newest.message_id, leader, news, self._threads.now())
            return self._read

    def is_finished(self, turn: Assignment) -> bool:
        """Returns whether another training of this turn has already given an update."""
        return turn.turn in self._of_leader(turn).news.finished_turns

    def must_back_off(self, turn: Assignment) -> bool:
        """Returns whether this worker should leave all turns of this leader to the others."""
        read = self._of_leader(turn)
        return self._threads.now() < read.arrived_at + read.news.backoffs.get(self._key, -inf)

    def elapsed_s(self) -> float:
        """Returns the time on the run's clock. If the model had waited for this worker, the time is
        behind until the next model arrives.
        """
        read = self.refresh()
        return read.news.elapsed_s + self._threads.now() - read.arrived_at

    def may_prefetch(self) -> bool:
        """As ``WorkerNews.prefetch``."""
        return self.refresh().news.prefetch

    def _of_leader(self, turn: Assignment) -> _Read:
        read = self.refresh()
        return read if read.leader == (turn.run.run_id, turn.run.epoch) else _Read()
