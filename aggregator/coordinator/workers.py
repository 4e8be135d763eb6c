"""Knows which pooled workers are present, and which of them fail where others succeed.

A worker is known by its events. Under the virtual clock there are none, and no turn is repeated.
Each event is a heartbeat. While it trains, a worker promises the time of the next one. If none
comes, it is *missing*. A blamed worker *backs off*: it takes no turns for a while. A worker that
is too slow for a round *sits it out* in the same way.
"""

from collections.abc import Container, Mapping
from dataclasses import dataclass, field
from math import ceil, inf

from fluffle.aggregator.coordinator.blame import backoff_s
from fluffle.aggregator.coordinator.liveness import WORKER_REPORTED_S
from fluffle.schemas import Experiment

#: After so many backoffs, or failures of different clients in a row, no client waits for a worker.
BROKEN_AFTER_BACKOFFS = 3
BROKEN_AFTER_CLIENTS = 8
#: A heartbeat may be late by so many seconds, and by as much as its worker has been before.
LATE_S = 3.0
#: The number of workers that are remembered. A worker chooses its own name.
MAX_WORKERS = 10_000
#: A slot that overlaps its transfers has up to three updates on their way. A limit on staleness
#: must allow twice as many.
_UPDATES_PER_SLOT = 6
#: A turn also stays open while its update is uploaded. With fewer turns, a slot often finds none.
_TURNS_PER_SLOT = 1.5
#: A worker that was there before a restart has joined the new leader after so many seconds.
_REJOIN_S = 10.0


@dataclass(slots=True)
class _Worker:
    slots: int = 1
    present_until: float = -inf
    #: In bytes. 0: unknown.
    memory: int = 0
    #: When its next heartbeat is due, and by how much one has been late at most.
    heartbeat_at: float = inf
    late_s: float = 0.0
    #: The clients that have failed here, and the number of its backoffs, since its last update.
    failed_clients: set[str] = field(default_factory=set)
    backoffs: int = 0
    #: inf: the backoff begins with the next model, which tells the worker.
    backs_off_until: float = -inf
    sits_out_until: float = -inf

    def is_missing(self, now: float) -> bool:
        return now > self.heartbeat_at + self.late_s + LATE_S

    def rests(self, now: float) -> bool:
        return now < self.backs_off_until < inf or now < self.sits_out_until

    def takes_turns(self, now: float) -> bool:
        return now < self.present_until and not (self.is_missing(now) or self.rests(now))

    @property
    def is_broken(self) -> bool:
        return (
            self.backoffs >= BROKEN_AFTER_BACKOFFS
            or len(self.failed_clients) >= BROKEN_AFTER_CLIENTS
        )


class Workers:
    """The pooled workers that this leader has heard."""

    def __init__(self) -> None:
        self._workers: dict[str, _Worker] = {}
        self._return_until = -inf

    def __len__(self) -> int:
        return len(self._workers)

    def hear(
        self, name: str, slots: int, now: float, next_heartbeat_s: int | None, memory: int
    ) -> bool:
        """Note an event of a worker. Returns whether the worker is new."""
        known = self._workers.pop(name, None)
        worker = self._workers[name] = known or _Worker(0)
        is_new = not worker.slots
        worker.slots, worker.memory = slots, memory
        worker.present_until = now + WORKER_REPORTED_S
        worker.late_s = min(max(worker.late_s, now - worker.heartbeat_at), WORKER_REPORTED_S)
        worker.heartbeat_at = inf if next_heartbeat_s is None else now + next_heartbeat_s
        if len(self._workers) > MAX_WORKERS:
            self.leave(next(iter(self._workers)))
        return is_new

    def expect(self, name: str, now: float) -> None:
        """Note a worker that an earlier leader has known. It has no slots until it is heard."""
        self._workers[name] = _Worker(0, now + _REJOIN_S)

    def await_return(self, now: float) -> None:
        """Note that all workers are away. The first that returns must not be taken for the last."""
        self._return_until = now + _REJOIN_S

    def leave(self, name: str) -> None:
        """Forget a worker."""
        self._workers.pop(name, None)

    def excuse_silence(self, since: float, now: float) -> None:
        """Note that the leader could not hear the workers in this time."""
        for worker in self._workers.values():
            if since < worker.present_until and not worker.is_missing(since):
                worker.present_until = max(worker.present_until, now + _REJOIN_S)
                worker.heartbeat_at = max(worker.heartbeat_at, now)

    def is_gone(self, name: str, now: float) -> bool:
        """Returns whether this worker has left, or is missing."""
        return name not in self._workers or self._workers[name].is_missing(now)

    def is_silent(self, name: str, now: float) -> bool:
        """Returns whether this worker has not left, but is no longer heard."""
        worker = self._workers.get(name)
        return worker is not None and (now >= worker.present_until or worker.is_missing(now))

    def rests(self, name: str, now: float) -> bool:
        """Returns whether this worker backs off or sits out."""
        return name in self._workers and self._workers[name].rests(now)

    def any_missing(self, now: float) -> bool:
        """Returns whether the broker may still give turns to a machine that has vanished."""
        workers = self._workers.values()
        return any(now < worker.present_until and worker.is_missing(now) for worker in workers)

    def succeeded(self, name: str, now: float) -> None:
        """Note that an update of this worker counts."""
        if worker := self._workers.get(name):
            worker.present_until = now + WORKER_REPORTED_S
            worker.failed_clients.clear()
            worker.backoffs, worker.backs_off_until = 0, -inf

    def failed(self, name: str, client: str, now: float) -> None:
        """Note a failed training, of which nobody knows yet whose fault it is."""
        if worker := self._workers.get(name):
            worker.present_until = now + WORKER_REPORTED_S
            if not worker.is_broken:
                worker.failed_clients.add(client)

    def blame(self, name: str, now: float) -> float:
        """Note that another worker has trained a client that had failed on this one. Returns the
        length of its backoff. 0: it already backs off, or has trained a client since.
        """
        worker = self._workers.get(name)
        if worker is None or not worker.failed_clients or worker.backs_off_until > now:
            return 0.0
        worker.backoffs += 1
        worker.backs_off_until = inf
        return backoff_s(worker.backoffs)

    def is_blamed(self, name: str) -> bool:
        """Returns whether the worker has failed where another succeeded, and not trained since."""
        return name in self._workers and self._workers[name].backoffs > 0

    def able(self, now: float) -> set[str]:
        """Returns the workers that are present, and do not seem broken."""
        return {
            name
            for name, worker in self._workers.items()
            if max(worker.present_until, self._return_until) > now and not worker.is_broken
        }

    def memory(self, now: float, without: Container[str]) -> dict[str, int]:
        """Returns the memory of each ``able`` worker."""
        return {n: self._workers[n].memory for n in sorted(self.able(now)) if n not in without}

    def takers(self, now: float) -> dict[str, int]:
        """Returns the slots of each worker that takes turns, as far as the leader can know."""
        return {name: one.slots for name, one in self._workers.items() if one.takes_turns(now)}

    def slots(self, now: float) -> int:
        """Returns the number of slots that take turns."""
        return sum(self.takers(now).values())

    def sit_out(self, seconds: Mapping[str, float], now: float) -> None:
        """From the next model on, only these workers sit out."""
        for name, worker in self._workers.items():
            worker.sits_out_until = now + seconds.get(name, -inf)

    def begin_backoffs(self, now: float) -> dict[str, int]:
        """Call this for each model. Returns the seconds that are left of each worker's backoff.
        Nobody backs off if no other worker is left.
        """
        backoffs = {}
        for name, worker in self._workers.items():
            if worker.backs_off_until == inf:
                worker.backs_off_until = now + backoff_s(worker.backoffs)
            if (until := max(worker.backs_off_until, worker.sits_out_until)) > now:
                backoffs[name] = ceil(until - now)
        return backoffs if backoffs and self.slots(now) else {}


def pays_to_prefetch(experiment: Experiment, slots: int) -> bool:
    """Returns whether a slot will find a waiting turn, which may train a model that is not quite
    the newest. slots: those of all workers.
    """
    table = experiment.participation
    if table.mode == "cohort" or table.once_per_version or experiment.simulates_devices:
        return False
    limit = experiment.max_staleness
    may_be_older = limit is None or limit * experiment.quorum >= _UPDATES_PER_SLOT * slots
    return may_be_older and 0 < _TURNS_PER_SLOT * slots <= experiment.concurrency
