"""The pool: most urgent first, a bounded backlog, errors where they are waited for."""

import heapq
import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from fluffle.executors.interface import RemoteExecutor
from fluffle.simulation.job_pool import Pool
from fluffle.worker.engines.registry import make_trainer
from fluffle.worker.services.job_slot import open_slot


def test_results_come_whatever_the_order_in_which_they_are_collected() -> None:
    pool = Pool(make_trainer, slots=3)
    jobs = [pool.submit(float(-i), lambda i=i: lambda trainers: i) for i in range(50)]
    assert [pool.wait(job) for job in jobs] == list(range(50))
    pool.close()


def test_the_most_urgent_job_is_done_first() -> None:
    # Given one slot that is busy
    pool, gate, order = Pool(make_trainer, slots=1), threading.Event(), []
    first = pool.submit(0.0, lambda: lambda trainers: gate.wait())
    # When jobs queue up behind it
    jobs = [
        pool.submit(due, lambda due=due: lambda trainers: order.append(due)) for due in (3, 1, 2)
    ]
    gate.set()
    for job in (first, *jobs):
        pool.wait(job)
    # Then they are done in the order in which they are due
    assert order == [1, 2, 3]
    pool.close()


def test_a_job_as_long_as_the_others_together_does_not_begin_last() -> None:
    # Given two slots that are busy
    pool, gate, order = Pool(make_trainer, slots=2), threading.Event(), []
    first = [pool.submit(0.0, lambda: lambda trainers: gate.wait()) for _ in range(2)]
    # When short jobs and a long one queue up behind them, the long one last
    lengths = (1, 2, 1, 4)
    jobs = [
        pool.submit(due, lambda length=length: lambda trainers: order.append(length), length)
        for due, length in enumerate(lengths, 1)
    ]
    gate.set()
    for job in (*first, *jobs):
        pool.wait(job)
    # Then the long one is among the first two
    assert 4 in order[:2]
    assert sorted(order) == sorted(lengths)
    pool.close()


def test_a_job_without_a_length_is_not_overtaken_by_long_ones():
    pool, gate, order = Pool(make_trainer, slots=1), threading.Event(), []
    jobs = [pool.submit(0.0, lambda: lambda trainers: gate.wait())]
    jobs.append(pool.submit(1.0, lambda: lambda trainers: order.append("evaluation")))
    jobs.append(pool.submit(2.0, lambda: lambda trainers: order.append("training"), 100))
    gate.set()
    for job in jobs:
        pool.wait(job)
    assert order == ["evaluation", "training"]
    pool.close()


def test_no_more_results_lie_about_than_the_backlog_but_a_wanted_job_is_done() -> None:
    # Given a pool that may hold two results, and many jobs
    pool, done = Pool(make_trainer, slots=2, backlog=2), []
    jobs = [pool.submit(float(i), lambda i=i: lambda trainers: done.append(i)) for i in range(20)]
    # When nobody collects
    threading.Event().wait(0.2)
    # Then it stops at two, or one more for the slot that had begun before
    assert 2 <= len(done) <= 3
    # And whatever is collected in turn is done
    for job in jobs:
        pool.wait(job)
    assert sorted(done) == list(range(20))
    pool.close()


def test_of_large_results_only_two_for_each_slot_wait() -> None:
    pool, done = Pool(make_trainer, slots=1), []
    pool.result_bytes = 250_000_000
    jobs = [pool.submit(float(i), lambda i=i: lambda trainers: done.append(i)) for i in range(20)]
    for collected, job in enumerate(jobs, start=1):
        pool.wait(job)
        assert len(done) <= collected + 2
    pool.close()


def test_of_jobs_that_are_due_together_any_can_be_waited_for_first() -> None:
    # Given a pool that holds one result, and more jobs before the one that is wanted
    pool = Pool(make_trainer, slots=1, backlog=1)
    jobs = [pool.submit(0.0, lambda i=i: lambda trainers: i) for i in range(4)]
    found: list[int] = []
    # When they are collected in the opposite order
    waits = threading.Thread(
        target=lambda: found.extend(pool.wait(job) for job in reversed(jobs)), daemon=True
    )
    waits.start()
    waits.join(10)
    # Then all come
    assert found == [3, 2, 1, 0]
    pool.close()


def test_an_error_is_raised_where_the_result_is_waited_for() -> None:
    def broken(trainers: object) -> None:
        raise ValueError("no such client")

    pool = Pool(make_trainer, slots=1)
    job = pool.submit(0.0, lambda: broken)
    with pytest.raises(ValueError, match="no such client"):
        pool.wait(job)
    pool.close()


class Counting(ThreadPoolExecutor, RemoteExecutor):
    """One slot with a reserve. Notes how many jobs each call has."""

    slots = 1
    ahead = 1

    def __init__(self):
        super().__init__(1, initializer=open_slot, initargs=(make_trainer,))
        self.sizes = []

    def submit(self, function, jobs):
        self.sizes.append(len(jobs))
        return super().submit(function, jobs)


def behind_a_gate(pool, makers):
    """Submits these jobs of a round while the slot is busy, and then lets the slot work."""
    gate = threading.Event()
    first = pool.submit(0.0, lambda: lambda trainers: gate.wait(), 1)
    jobs = [pool.submit(due, make, 1) for due, make in enumerate(makers, 1)]
    gate.set()
    pool.wait(first)
    return jobs


def test_short_jobs_of_a_round_share_calls_but_not_their_errors():
    def make(number):
        if number == 40:
            raise OSError("the state is lost")
        return lambda trainers: 1 / (number - 41)

    with Counting() as executor:
        pool = Pool(make_trainer, 1, backlog=1000, remote=executor)
        jobs = behind_a_gate(pool, [lambda n=number: make(n) for number in range(100)])
        with pytest.raises(OSError, match="state"):
            pool.wait(jobs.pop(40))
        with pytest.raises(ZeroDivisionError):
            pool.wait(jobs.pop(40))
        others = [*range(40), *range(42, 100)]
        assert [pool.wait(job) for job in jobs] == [1 / (number - 41) for number in others]
        pool.close()
    assert max(executor.sizes) > 1
    assert executor.sizes[-1] == 1


@pytest.mark.parametrize("backlog", [1, 3, 16, 64])
def test_jobs_outside_a_round_share_calls_within_the_backlog(backlog):
    rng, flying, done = random.Random(backlog), [], []

    def submit(now):
        due = now + rng.expovariate(1)
        job = pool.submit(due, lambda: lambda trainers: done.append(due) or due, shares=True)
        heapq.heappush(flying, (due, job))

    with Counting() as executor:
        pool = Pool(make_trainer, 1, backlog, executor)
        for _ in range(100):
            submit(0.0)
        for collected in range(1, 1001):
            due, job = heapq.heappop(flying)
            assert pool.wait(job) == due
            assert len(done) - collected <= backlog + executor.ahead
            if collected <= 900:
                submit(due)
        pool.close()
    assert len(done) == len(set(done)) == 1000
    assert (max(executor.sizes) > 1) == (backlog > 3)


@pytest.mark.parametrize(("length", "order"), [(0, ["urgent", "later"]), (1, ["later", "urgent"])])
def test_long_jobs_are_in_reserve_only_in_a_round(length, order):
    gate, done = threading.Event(), []

    def slow(name):
        return lambda: lambda trainers: time.sleep(0.05) or done.append(name)

    with Counting() as executor:
        pool = Pool(make_trainer, 1, remote=executor)
        jobs = [pool.submit(0.0, lambda: lambda trainers: gate.wait() and time.sleep(0.05), length)]
        jobs += [pool.submit(2.0, slow("later"), length), pool.submit(1.0, slow("urgent"), length)]
        gate.set()
        for job in jobs:
            pool.wait(job)
        pool.close()
    assert done == order
    assert executor.sizes == [1, 1, 1]
