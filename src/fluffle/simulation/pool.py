"""Slots work ahead of the virtual clock. The job that is due first runs first. But a job that takes
so long that the other slots would have to wait for it at the end starts earlier.

Each job stores the virtual time at which its result is due. A result is as large as a model, so
``backlog`` limits how many finished results wait to be collected. When this limit is reached, only
the job for which the event loop is waiting may start. A training is a function of its inputs, so
its result does not depend on the slot or on the time.
"""

from __future__ import annotations

import heapq
import logging
import threading
from collections.abc import Callable
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from functools import partial
from typing import Any, Generic, TypeVar

from fluffle.executors.errors import AtBreakpoint
from fluffle.executors.interface import Elsewhere
from fluffle.simulation.slots import Done, MakeTrainer, Trainers, do, open_slot

_log = logging.getLogger(__name__)

T = TypeVar("T")
#: Returns a job. The pool calls it only when the job begins, so that the jobs that wait hold no
#: client's state in memory.
MakeJob = Callable[[], Callable[[Trainers], T]]


class PoolJob(Generic[T]):
    """A job's place in the pool. Later, it also has the job's result."""

    def __init__(self, make: MakeJob[T], length: float, stays: bool) -> None:
        self.make = make
        self.length = length
        self.stays = stays
        self.result: T | None = None
        self.error: BaseException | None = None
        self.begun = False
        self.done = False
        self.abandoned = False


class Pool:
    """Gives jobs to an executor, the most urgent first, and keeps their results."""

    def __init__(
        self,
        make_trainer: MakeTrainer,
        slots: int,
        backlog: int = 64,
        elsewhere: Elsewhere | None = None,
    ) -> None:
        """elsewhere: an executor whose processes are slots. Default: the slots are threads, and
        each creates its own trainer with ``make_trainer``.
        """
        threads = slots if elsewhere is None else 1
        self._here = ThreadPoolExecutor(threads, "slot", open_slot, (make_trainer,))
        self._threads = threads
        self._elsewhere = elsewhere
        self._executor: Executor = elsewhere or self._here
        self._backlog = backlog
        self._warned: set[str] = set()
        #: Guards all that follows, and wakes the event loop when its job is done.
        self._changed = threading.Condition(threading.Lock())
        #: Two heaps with the jobs that wait: (due, number, job) and (-length, due, number, job).
        #: Jobs that have begun are removed when they come first.
        self._by_due: list[tuple[float, int, PoolJob[Any]]] = []
        self._by_length: list[tuple[float, float, int, PoolJob[Any]]] = []
        #: The total length of the jobs that wait.
        self._length = 0.0
        self._wanted: PoolJob[Any] | None = None
        self._running = 0
        self._uncollected = 0
        self._number = 0
        self._closed = False
        #: The total working time of all slots, in seconds.
        self.busy_s = 0.0
        #: The devices on which the slots have worked.
        self.devices: frozenset[str] = frozenset()

    @property
    def slots(self) -> int:
        """The number of slots. A cluster without workers counts as one, for which jobs wait."""
        return self._threads if self._elsewhere is None else max(1, self._elsewhere.slots)

    def submit(
        self, due: float, make: MakeJob[T], length: float = 0.0, stays: bool = False
    ) -> PoolJob[T]:
        """Let one of the slots do the job that ``make`` returns.

        due: the virtual time at which the result is needed. The job with the earliest time runs
            first.
        length: how long the job takes compared with other jobs, such as its number of examples. If
            a job is as long as a slot's share of all waiting jobs, it runs first. Default: the
            job runs neither earlier nor later than its time says.
        stays: whether the job must run in this process.
        """
        job = PoolJob(make, length, stays)
        with self._changed:
            self._number += 1
            heapq.heappush(self._by_due, (due, self._number, job))
            if length:
                heapq.heappush(self._by_length, (-length, due, self._number, job))
                self._length += length
        self._hand_over()
        return job

    def wait(self, job: PoolJob[T]) -> T:
        """Wait for the job's result. Raises: the error that the job raised; Broken."""
        self._wanted = job
        if not job.begun:
            self._hand_over()
        with self._changed:
            self._changed.wait_for(lambda: job.done)
            self._wanted = None
            self._uncollected -= 1
        self._hand_over()
        if job.error is not None:
            raise job.error
        result = job.result
        job.result = None
        return result  # type: ignore[return-value]  # a job without an error has a result

    def abandon(self, job: PoolJob[Any]) -> None:
        """Drop this job and its result."""
        with self._changed:
            job.abandoned = True
            if not job.begun:
                self._begin(job)
                del job.make  # it refers to a model
            elif job.done:
                job.result = None
                self._uncollected -= 1
        self._hand_over()

    def close(self) -> None:
        """Wait for the jobs that run in this process, and drop all other jobs."""
        with self._changed:
            self._closed = True
            self._by_due.clear()
            self._by_length.clear()
        self._here.shutdown(cancel_futures=True)

    def _hand_over(self) -> None:
        """Start all jobs that may start now. Any thread may call this method."""
        while (job := self._next()) is not None:
            self._start(job)

    def _start(self, job: PoolJob[Any]) -> None:
        executor = self._here if job.stays else self._executor
        try:
            future = executor.submit(do, job.make())
        except Exception as error:
            self._finish(job, Done(error=error))
        else:
            future.add_done_callback(partial(self._ended, job))

    def _ended(self, job: PoolJob[T], future: Future[Done[T]]) -> None:
        if self._closed:
            return
        done = Done(error=error) if (error := future.exception()) else future.result()
        if isinstance(done.error, AtBreakpoint):  # this process has the terminal or the notebook
            job.stays = True
            self._start(job)
        else:
            self._finish(job, done)
        self._hand_over()

    def _finish(self, job: PoolJob[T], done: Done[T]) -> None:
        for warning in done.warnings:
            if warning not in self._warned:
                self._warned.add(warning)
                _log.warning("%s", warning)
        with self._changed:
            self._running -= 1
            self.busy_s += done.seconds
            if done.device is not None and done.device not in self.devices:
                self.devices |= {done.device}
            if not job.abandoned:
                job.result = done.result
                job.error = done.error
                self._uncollected += 1
            job.done = True
            del job.make
            if job is self._wanted:
                self._changed.notify()

    def _next(self) -> PoolJob[Any] | None:
        with self._changed:
            ahead = self._elsewhere.ahead if self._elsewhere else 0
            is_full = self._running >= self.slots * (1 + ahead)
            job = None if self._closed or is_full else self._first()
            if job is not None:
                self._begin(job)
                self._running += 1
            return job

    def _begin(self, job: PoolJob[Any]) -> None:
        job.begun = True
        self._length -= job.length

    def _first(self) -> PoolJob[Any] | None:
        """Returns the job that may start now. Returns None if no job may start."""
        while self._by_due and self._by_due[0][-1].begun:
            heapq.heappop(self._by_due)
        while self._by_length and self._by_length[0][-1].begun:
            heapq.heappop(self._by_length)
        if self._uncollected < max(self._backlog, self.slots):
            first = self._by_due[0][-1] if self._by_due else None
            if first is None or not first.length:
                return first
            longest = self._by_length[0][-1]
            return longest if longest.length * self.slots >= self._length else first
        # Only the job for which the loop is waiting may start. Several jobs can be due at the same
        # time, so this job may not be the first job in the list.
        return self._wanted if self._wanted is not None and not self._wanted.begun else None
