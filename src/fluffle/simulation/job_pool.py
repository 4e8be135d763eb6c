"""Slots work ahead of the virtual clock. The job that is due first runs first. But a job that takes
so long that the other slots would have to wait for it at the end starts earlier.

Each job stores the virtual time at which its result is due. A result is as large as a model, so
the finished results that wait to be collected are limited in number and in bytes. At this limit,
only the job for which the event loop is waiting may start. A training is a function of its inputs,
so its result does not depend on the slot or on the time.

To hand a job to a slot and take its result can cost a fifth of a short training. So a slot gets
several short jobs in one call. The calls get smaller when few jobs wait, so that all slots end at
about the same time. A free slot gets a call at once. A process also gets a call in reserve, as soon
as this call is full or the event loop waits.
"""

import heapq
import os
import threading
from collections.abc import Callable
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from functools import partial
from typing import Any, NoReturn

from fluffle.base.sizes import MIB
from fluffle.executors.errors import AtBreakpoint, Lost
from fluffle.executors.interface import RemoteExecutor
from fluffle.worker.services.job_slot import (
    JobReport,
    JobReports,
    MakeTrainer,
    Trainers,
    open_slot,
    run_job,
)
from fluffle.worker.services.slot_processes import warn_no_processes

#: Returns a job. The pool calls it only when the job begins, so that the jobs that wait hold no
#: client's state in memory.
type MakeJob[T] = Callable[[], Callable[[Trainers], T]]
#: A call has at most this many jobs, which usually take at most this many seconds together.
_MAX_IN_CALL = 8
_CALL_S = 0.1
#: Outside a round, the loop may soon wait for a new job, which then waits for the earlier calls.
_MAX_OUTSIDE_ROUND = 4
#: Outside a round, only jobs of fewer seconds share calls, or are in reserve.
_SHORT_S = 0.04
#: The results that wait have at most this size, but each slot may always be two results ahead.
_BACKLOG_BYTES = 256 * MIB


class PoolJob[T]:
    """A job's place in the pool. Later, it also has the job's result."""

    def __init__(self, make: MakeJob[T], length: float, stays: bool, shares: bool) -> None:
        self.make = make
        self.length = length
        self.stays = stays
        #: Whether the job may be in one call with others.
        self.shares = (shares or bool(length)) and not stays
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
        remote: RemoteExecutor | None = None,
    ) -> None:
        """remote: an executor whose processes are slots. Default: the slots are threads, and
        each creates its own trainer with ``make_trainer``. If the processes start with a delay,
        one thread is the slot until the first of them answers.
        """
        threads = slots if remote is None else 1
        self._here = ThreadPoolExecutor(threads, "slot", open_slot, (make_trainer,))
        self._threads = threads
        self._remote = None if remote is None or remote.delay_s else remote
        self._executor: Executor = self._remote or self._here
        self._max_backlog = backlog
        #: The usual size of a training's result, once it is known, and the most trainings in a job.
        self.result_bytes = 0
        self.lanes = 1
        self.reports = JobReports()
        #: Guards all that follows, and wakes the event loop when its job is done.
        self._changed = threading.Condition(threading.Lock())
        #: Two heaps with the jobs that wait: (due, number, job) and (-length, due, number, job).
        #: Jobs that have begun are removed when they come first.
        self._by_due: list[tuple[float, int, PoolJob[Any]]] = []
        self._by_length: list[tuple[float, float, int, PoolJob[Any]]] = []
        #: The total length of the jobs that wait, and their number.
        self._length = 0.0
        self._waiting = 0
        #: The average duration of recent jobs, in seconds.
        self._usual_s = _CALL_S
        self._wanted: PoolJob[Any] | None = None
        #: The number of calls that have not ended, and of their jobs.
        self._running = 0
        self._running_jobs = 0
        self._uncollected = 0
        self._number = 0
        self._closed = False
        #: The total working time of all slots, in seconds.
        self.busy_s = 0.0
        #: Set if the other processes are lost. The jobs then run in this process, so that the run
        #: can end its event and save a checkpoint.
        self.lost: Lost | None = None
        if remote is not None and remote.delay_s:
            remote.submit(os.getpid).add_done_callback(partial(self._spread, remote))

    @property
    def slots(self) -> int:
        """The number of slots. A cluster without workers counts as one, for which jobs wait."""
        return self._threads if self._remote is None else max(1, self._remote.slots)

    @property
    def _backlog(self) -> int:
        by_size = max(_BACKLOG_BYTES // max(self.result_bytes * self.lanes, 1), 2 * self.slots)
        return min(self._max_backlog, by_size)

    def submit[T](
        self,
        due: float,
        make: MakeJob[T],
        length: float = 0.0,
        stays: bool = False,
        shares: bool = False,
    ) -> PoolJob[T]:
        """Let one of the slots do the job that ``make`` returns.

        due: the virtual time at which the result is needed. The job with the earliest time runs
            first.
        length: for a job of a round, how long it takes compared with other jobs, such as its number
            of examples. If a job is as long as a slot's share of all waiting jobs, it runs first.
            Default: the job runs neither earlier nor later than its time says.
        stays: whether the job must run in this process.
        shares: whether a job without a length may be in one call with others.
        """
        job = PoolJob(make, length, stays, shares)
        with self._changed:
            self._waiting += 1
            self._number += 1
            heapq.heappush(self._by_due, (due, self._number, job))
            if length:
                heapq.heappush(self._by_length, (-length, due, self._number, job))
                self._length += length
        self._hand_over()
        return job

    def wait[T](self, job: PoolJob[T]) -> T:
        """Wait for the job's result. Raises: the error that the job raised; Broken."""
        self._wanted = job
        if not job.done:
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

    def _spread(self, remote: RemoteExecutor, first_answer: Future[int]) -> None:
        if self._closed:
            return
        if error := first_answer.exception():
            warn_no_processes(str(error))
            return
        with self._changed:
            self._executor = self._remote = remote
        self._hand_over()

    def _hand_over(self) -> None:
        """Start all jobs that may start now. Any thread may call this method."""
        while jobs := self._next():
            self._start(jobs, self._here if jobs[0].stays else self._executor)

    def _start(self, jobs: list[PoolJob[Any]], executor: Executor) -> None:
        try:
            future = executor.submit(_do_all, [_build_job(job) for job in jobs])
        except Lost as lost:
            self._take_back(jobs, lost)
        except Exception as error:
            self._finish(jobs, [JobReport(error=error)] * len(jobs))
        else:
            future.add_done_callback(partial(self._ended, jobs))

    def _ended(self, jobs: list[PoolJob[Any]], future: Future[list[JobReport[Any]]]) -> None:
        if self._closed:
            return
        error = future.exception()
        reports = [JobReport(error=error)] * len(jobs) if error else future.result()
        if isinstance(error, Lost):
            self._take_back(jobs, error)
        elif any(isinstance(done.error, AtBreakpoint) for done in reports):
            self._start(jobs, self._here)  # this process has the terminal or the notebook
        else:
            self._finish(jobs, reports)
        self._hand_over()

    def _take_back(self, jobs: list[PoolJob[Any]], lost: Lost) -> None:
        self.lost = lost
        self._executor = self._here
        self._start(jobs, self._here)

    def _finish(self, jobs: list[PoolJob[Any]], reports: list[JobReport[Any]]) -> None:
        for done in reports:
            self.reports.take(done)
        with self._changed:
            self._running -= 1
            self._running_jobs -= len(jobs)
            for job, done in zip(jobs, reports, strict=True):
                self._keep(job, done)
            if self._wanted in jobs:
                self._changed.notify()

    def _keep[T](self, job: PoolJob[T], done: JobReport[T]) -> None:
        self.busy_s += done.seconds
        self._usual_s += (done.seconds - self._usual_s) / 4
        if not job.abandoned:
            job.result = done.result
            job.error = done.error
            self._uncollected += 1
        job.done = True
        del job.make

    def _next(self) -> list[PoolJob[Any]]:
        """Returns the jobs of a call that may start now. Returns [] if no call may start."""
        with self._changed:
            first = None if self._closed else self._first()
            if first is None or not (count := self._size_of_call(first)):
                return []
            jobs = self._call_with(first, count)
            self._running += 1
            self._running_jobs += len(jobs)
            return jobs

    def _size_of_call(self, first: PoolJob[Any]) -> int:
        """Returns how many jobs a call with this job may have now; 0 if it must not start yet."""
        is_reserve = self._running >= self.slots
        may_wait = bool(first.length) or self._usual_s < _SHORT_S
        ahead = self._remote.ahead if self._remote and may_wait else 0
        if self._running >= self.slots * (1 + ahead):
            return 0
        if not (first.shares and may_wait):
            return 1
        most = _MAX_IN_CALL if first.length else _MAX_OUTSIDE_ROUND
        by_time = int(_CALL_S / max(self._usual_s, _CALL_S / most))
        full = min(by_time, self._backlog // (2 * self.slots))
        space = self._backlog - self._uncollected - self._running_jobs
        count = max(1, min(full, space, self._waiting // self.slots))
        # While the loop runs, it adds jobs and collects results, so the call can still grow.
        loop_runs = self._wanted is None or self._wanted.done
        return 0 if is_reserve and count < full and loop_runs else count

    def _call_with(self, first: PoolJob[Any], count: int) -> list[PoolJob[Any]]:
        """Begin this job, and those that share its call. Returns them. Together they are at most
        half as long as a slot's share of the waiting jobs.
        """
        room = self._length / (2 * self.slots) - first.length
        self._begin(first)
        jobs = [first]
        while len(jobs) < count and (job := self._first()) and job.shares and job.length <= room:
            room -= job.length
            self._begin(job)
            jobs.append(job)
        return jobs

    def _begin(self, job: PoolJob[Any]) -> None:
        job.begun = True
        self._waiting -= 1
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


def _do_all[T](jobs: list[Callable[[Trainers], T]]) -> list[JobReport[T]]:
    return [run_job(job) for job in jobs]


def _build_job[T](job: PoolJob[T]) -> Callable[[Trainers], T]:
    """If a job cannot be made, this is its own error, and not that of the others in its call."""
    try:
        return job.make()
    except Exception as error:
        return partial(_fail, error)


def _fail(error: Exception, trainers: Trainers) -> NoReturn:
    raise error
