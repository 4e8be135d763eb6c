"""Decides which worker of a host gets which run, and which attempt counts. It has no I/O.

The rules are those of ``blame``. A *stretch* is a run from one checkpoint to the next. Its attempts
are equal up to the first training that fails in only one of them, so the other is the better one.
The best attempt counts when none of its faults can be a machine's: every worker has had them, and
one worker twice. If no worker can do all trainings, it counts when each has tried twice.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from math import inf
from sys import maxsize
from typing import NamedTuple

from fluffle.aggregator.coordinator.blame import Crashes, backoff_s
from fluffle.hosts.group import PATIENCE_S
from fluffle.simulation.training_errors import TrainingErrors
from fluffle.sweeps.backends import PAUSED
from fluffle.sweeps.run_execution import RunOutcome

_TRIES = 2
#: A failed stretch waits so long for a worker that is away, in seconds. If the worker has ever
#: succeeded where another failed, it waits for ``PATIENCE_S``.
AWAY_S = 90.0
_PATHS_AND_NUMBERS = re.compile(r"/\S+|\d+")
_OF_MEMORY = re.compile(r"memory|alloc|\boom\b", re.IGNORECASE)

#: A client, or "" for the whole run, and what its error has in common on all machines.
_Fault = tuple[str, str]


@dataclass(eq=False)
class Attempt:
    """What one worker has made of a stretch."""

    worker: str
    outcome: RunOutcome
    errors: TrainingErrors = field(default_factory=TrainingErrors)
    seconds: float = 0.0

    @cached_property
    def failures(self) -> dict[int, tuple[str, str]]:
        """As in ``TrainingErrors``, followed by the failure of the run."""
        of_run = {self.errors.trainings: ("", self.outcome.detail)}
        return self.errors.failures | (of_run if self.outcome.status == "failed" else {})

    @cached_property
    def faults(self) -> dict[int, _Fault]:
        """The failures in a form that can be compared."""
        return {at: (c, _PATHS_AND_NUMBERS.sub("", why)) for at, (c, why) in self.failures.items()}


class Blame(NamedTuple):
    """The first failure of an attempt that has not counted."""

    worker: str
    #: How many trainings after the run's last checkpoint it came.
    at: int
    #: Empty for a crash.
    error: str


@dataclass(eq=False)
class Stretch:
    """A run from one checkpoint to the next."""

    run: str
    #: The best comes first.
    attempts: list[Attempt] = field(default_factory=list)
    #: By host, because its workers share its memory.
    crashes: Crashes = field(default_factory=Crashes)
    last_crash: str = ""


class RunQueue:
    """The stretches that wait. After a lost connection, a stretch is simply added again."""

    def __init__(self) -> None:
        self.waiting: list[Stretch] = []
        #: A name is here twice if a worker is back before its loss was noticed.
        self.connected: list[str] = []
        self._away_s: dict[str, float] = {}
        self._expected_at = -inf
        self._memory: dict[str, int] = {}
        #: By worker: its blames since its last success, and the end of its pause.
        self._pauses: dict[str, tuple[int, float]] = {}
        #: By run: the failures that the run has not yet come past.
        self._suspects: defaultdict[str, list[Blame]] = defaultdict(list)
        self._seen: defaultdict[_Fault, Counter[str]] = defaultdict(Counter)
        #: The faults that a better attempt has not had, and the workers of such attempts.
        self._avoidable: set[_Fault] = set()
        self._better: set[str] = set()

    def join(self, worker: str, memory: int) -> None:
        """memory: that of its host, in bytes."""
        self.connected.append(worker)
        self._memory[_host(worker)] = memory

    def expect(self, workers: Mapping[str, float], now: float) -> None:
        """workers: those of all listed hosts, with the seconds for which each has been away."""
        # While all are away, the centre itself may be cut off, so this time does not count.
        passed = 0 if all(workers.values()) else now - self._expected_at
        self._away_s = {w: min(s, self._away_s.get(w, 0) + passed) for w, s in workers.items()}
        self._expected_at = now

    def take(self, worker: str, now: float) -> Stretch | None:
        """Returns work for a free worker. A paused one gets only what no other worker can take."""
        awake = {one for one in self.connected if self._pauses.get(one, (0, now))[1] <= now}
        for stretch in self.waiting:
            takers = self.takers(stretch)
            if worker in (takers & awake or takers):
                self.waiting.remove(stretch)
                return stretch
        return None

    def answered(self, stretch: Stretch, attempt: Attempt) -> None:
        """Take a worker's reply."""
        for fault in set(attempt.faults.values()):
            self._seen[fault][attempt.worker] += 1
        stretch.attempts.append(attempt)
        stretch.attempts.sort(key=_rank, reverse=True)
        for worse in stretch.attempts[1:]:
            worse.outcome.folder = None  # it may be large
        self.waiting.insert(0, stretch)

    def crashed(self, stretch: Stretch, worker: str, cause: str) -> None:
        """Note that a worker's process has died during this stretch."""
        stretch.crashes.add(_host(worker), self._memory[_host(worker)])
        stretch.last_crash = cause
        self._suspects[stretch.run].append(Blame(worker, maxsize, ""))
        self.waiting.insert(0, stretch)

    def settle(self, now: float) -> Iterator[tuple[Stretch, Attempt, list[Blame]]]:
        """Yields the stretches that have ended, each with the attempt that counts."""
        for stretch in [one for one in self.waiting if self._present() and not self.takers(one)]:
            self.waiting.remove(stretch)
            why = f"{stretch.crashes.count} workers have ended during this run. The last time, "
            deadly = Attempt("", RunOutcome("failed", why + stretch.last_crash))
            best = next(iter(stretch.attempts), deadly)
            yield stretch, best, self._judge(stretch, best, now)

    def takers(self, stretch: Stretch) -> set[str]:
        """Returns the workers that may try next. They need not be connected."""
        tries = Counter(one.worker for one in stretch.attempts)
        left = {one for one in self._present() if tries[one] < _TRIES}
        if stretch.attempts:
            left -= left.intersection(*self._witnesses(stretch))
        if stretch.crashes.count:
            hosts = {host: self._memory.get(host, maxsize) for host in map(_host, left)}
            if stretch.crashes.is_deadly(hosts):
                return set()
            candidates = stretch.crashes.candidates(hosts) or hosts
            left = {one for one in left if _host(one) in candidates}
        return left - tries.keys() or left

    def _present(self) -> set[str]:
        limits = dict.fromkeys(self._better, PATIENCE_S)
        awaited = (one for one, away_s in self._away_s.items() if away_s < limits.get(one, AWAY_S))
        return {*self.connected, *awaited}

    def _witnesses(self, stretch: Stretch) -> Iterator[set[str]]:
        """Yields the workers that have had each fault of the best attempt, if it is repeatable.

        For a client that only fails, other runs are evidence, too, so that it does not multiply the
        sweep's work. This does not hold for memory, because each run needs another amount.
        """
        best = stretch.attempts[0]
        for at, fault in best.faults.items():
            client, error = fault
            only_fails = client and client not in best.errors.trained
            seen = self._seen[fault]
            if not only_fails or fault in self._avoidable or _OF_MEMORY.search(error):
                seen = Counter(a.worker for a in stretch.attempts if a.faults.get(at) == fault)
            yield set(seen) if max(seen.values()) >= _TRIES else set()

    def _judge(self, stretch: Stretch, best: Attempt, now: float) -> list[Blame]:
        suspects = self._suspects.pop(stretch.run, [])
        done, status = best.errors.trainings, best.outcome.status
        for other in stretch.attempts:
            for at in sorted(other.faults.keys() - best.faults.keys())[:1]:
                suspects.append(Blame(other.worker, at, other.failures[at][1]))
                if at < done:
                    self._avoidable.add(other.faults[at])
        suspects = [one for one in suspects if one.at not in best.faults]
        if status == PAUSED:
            later = [one._replace(at=one.at - done) for one in suspects if one.at >= done]
            self._suspects[stretch.run] = later
        blames = [one for one in suspects if one.at < done or status == "finished"]
        for worker in {one.worker for one in blames} - {best.worker}:
            count = self._pauses.get(worker, (0, now))[0] + 1
            self._pauses[worker] = count, now + backoff_s(count)
            self._better.add(best.worker)
        if status != "failed":
            self._pauses.pop(best.worker, None)
        return [one for one in blames if one.error]  # a host reports its crashes itself


def _rank(attempt: Attempt) -> list[tuple[float, bool]]:
    """A later failure is better, and that of a training is better than that of the run."""
    return [*((at, bool(client)) for at, (client, _) in attempt.failures.items()), (inf, True)]


def _host(worker: str) -> str:
    return worker.rpartition("-")[0]
