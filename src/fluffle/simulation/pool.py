"""Trainer threads work ahead of the virtual clock. The job that is due first runs first. But a job
that takes so long that the other threads would have to wait for it at the end starts earlier.

Each job stores the virtual time at which its result is due. A result is as large as a model, so
``backlog`` limits how many finished results wait to be collected. When this limit is reached, only
the job for which the event loop is waiting may start. A training is a function of its inputs, so
its result does not depend on the thread or on the time.
"""

from __future__ import annotations

import heapq
import threading
import time
from collections.abc import Callable
from typing import Any, Generic, TypeVar

T = TypeVar("T")


class PoolJob(Generic[T]):
    """A function that a thread of the pool must call. Later, the job also has the function's
    result.
    """

    def __init__(self, work: Callable[[Any], T], length: float) -> None:
        self.work = work
        self.length = length
        self.result: T | None = None
        self.error: BaseException | None = None
        self.begun = False
        self.done = False
        self.abandoned = False


class Pool:
    """Threads that train clients. Each thread creates its own trainer with ``make_trainer``."""

    def __init__(self, make_trainer: Callable[[], Any], slots: int, backlog: int = 64) -> None:
        self._make_trainer = make_trainer
        self._backlog = backlog
        lock = threading.Lock()
        #: Wakes a thread when a job may be ready to start. Each change wakes only one thread,
        #: because all threads see the same jobs.
        self._startable = threading.Condition(lock)
        #: Wakes the event loop when a job is done.
        self._finished = threading.Condition(lock)
        #: Two heaps with the jobs that wait: (due, number, job) and (-length, due, number, job).
        #: Jobs that have begun are removed when they come first.
        self._by_due: list[tuple[float, int, PoolJob[Any]]] = []
        self._by_length: list[tuple[float, float, int, PoolJob[Any]]] = []
        #: The total length of the jobs that wait.
        self._length = 0.0
        self._wanted: PoolJob[Any] | None = None
        self._uncollected = 0
        self._number = 0
        self._closed = False
        #: The total working time of all threads, in seconds.
        self.busy_s = 0.0
        self._threads = [
            threading.Thread(target=self._run, name=f"slot-{i}", daemon=True) for i in range(slots)
        ]
        for thread in self._threads:
            thread.start()

    def submit(self, due: float, work: Callable[[Any], T], length: float = 0.0) -> PoolJob[T]:
        """Let one of the threads call ``work(trainer)``.

        due: the virtual time at which the result is needed. The job with the earliest time runs
            first.
        length: how long the job takes compared with other jobs, such as its number of examples. If
            a job is as long as a thread's share of all waiting jobs, it runs first. Default: the
            job runs neither earlier nor later than its time says.
        """
        with self._startable:
            self._number += 1
            job = PoolJob(work, length)
            heapq.heappush(self._by_due, (due, self._number, job))
            if length:
                heapq.heappush(self._by_length, (-length, due, self._number, job))
                self._length += length
            self._startable.notify()
        return job

    def wait(self, job: PoolJob[T]) -> T:
        """Wait for the job's result. Raises: the error that the job's function raised."""
        with self._startable:
            if not job.done:
                self._wanted = job
                self._startable.notify()
                self._finished.wait_for(lambda: job.done)
                self._wanted = None
            self._uncollected -= 1
            self._wake_one()
        if job.error is not None:
            raise job.error
        result = job.result
        job.result = None
        return result  # type: ignore[return-value]  # a job without an error has a result

    def abandon(self, job: PoolJob[Any]) -> None:
        """Drop this job and its result."""
        with self._startable:
            job.abandoned = True
            if not job.begun:
                self._begin(job)
                del job.work  # it refers to a model
            elif job.done:
                job.result = None
                self._uncollected -= 1
            self._wake_one()

    def close(self) -> None:
        """Wait for the running jobs, and drop all other jobs."""
        with self._startable:
            self._closed = True
            self._by_due.clear()
            self._by_length.clear()
            self._startable.notify_all()
        for thread in self._threads:
            thread.join()

    def _run(self) -> None:
        trainer: Any = None
        while (job := self._next()) is not None:
            started = time.perf_counter()
            try:
                trainer = trainer or self._make_trainer()
                job.result = job.work(trainer)
            except BaseException as error:
                job.error = error
            passed = time.perf_counter() - started
            with self._startable:
                self.busy_s += passed
                if job.abandoned:
                    job.result = None
                else:
                    self._uncollected += 1
                job.done = True
                self._finished.notify_all()

    def _next(self) -> PoolJob[Any] | None:
        with self._startable:
            self._startable.wait_for(lambda: self._closed or self._first() is not None)
            job = None if self._closed else self._first()
            if job is not None:
                self._begin(job)
            return job

    def _begin(self, job: PoolJob[Any]) -> None:
        job.begun = True
        self._length -= job.length

    def _wake_one(self) -> None:
        """Wake one thread if a job may start. More threads would find nothing to do."""
        if self._first() is not None:
            self._startable.notify()

    def _first(self) -> PoolJob[Any] | None:
        """Returns the job that may start now. Returns None if no job may start."""
        while self._by_due and self._by_due[0][-1].begun:
            heapq.heappop(self._by_due)
        while self._by_length and self._by_length[0][-1].begun:
            heapq.heappop(self._by_length)
        if self._uncollected < self._backlog:
            first = self._by_due[0][-1] if self._by_due else None
            if first is None or not first.length:
                return first
            longest = self._by_length[0][-1]
            return longest if longest.length * len(self._threads) >= self._length else first
        # Only the job for which the loop is waiting may start. Several jobs can be due at the same
        # time, so this job may not be the first job in the list.
        return self._wanted if self._wanted is not None and not self._wanted.begun else None
