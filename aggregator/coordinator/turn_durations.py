"""Knows how long a turn takes on each worker, to tell a large client from a slow machine.

A training's time is taken to be its client's *work* times its worker's *pace*. At first, the work
is the number of examples. As clients move between workers, both are fitted to the last turns, as
logarithms and with Kaczmarz's method. The rest of a turn, mostly transfers, is its *overhead*.
"""

from collections import deque
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from heapq import merge
from itertools import count, islice
from math import exp, inf, log
from statistics import fmean
from typing import NamedTuple

from fluffle.schemas.wire.update_facts import UpdateFacts
from fluffle.schemas.wire.worker_news import MAX_ENTRIES

#: The fit uses so many turns, and passes over them so often for each new one.
_RECENT = 24
_PASSES = 3
#: The numbers of clients and of workers that are remembered.
_MOST = 10_000
#: Shorter trainings, in seconds, say nothing about a machine.
_LEAST_S = 0.01
#: To take a turn from a worker, others must beat it by this share of their time, and by seconds.
_LEAD_SHARE = 0.1
_LEAD_S = 1.0
#: A worker that loses a race never tells its time. It is taken to be this multiple of its try.
_UNFINISHED = 1.3
#: A worker that sits rounds out is tried again after the time of so many of its turns.
_RETRY_TURNS = 20
#: Links are slow if a turn's transfers take so many seconds, and this part of its training.
_SLOW_TRANSFERS_S = 0.25
_SLOW_TRANSFERS = 0.1


@dataclass(slots=True)
class _Factor:
    """The logarithm of a work or a pace."""

    value: float


class _Turn(NamedTuple):
    pace: _Factor
    work: _Factor
    log_train_s: float
    overhead_s: float
    ended_at: float

    def seconds(self, work: float) -> float:
        """Returns how long this turn would have taken with another work."""
        return self.overhead_s + exp(self.log_train_s + work - self.work.value)


def beats(seconds: float, other_s: float) -> bool:
    """Returns whether the first time is clearly the shorter one."""
    return (1 + _LEAD_SHARE) * seconds + _LEAD_S < other_s


class TurnDurations:
    """``client in durations`` says whether this client has ever sent an update."""

    def __init__(self) -> None:
        self._work: dict[str, _Factor] = {}
        self._recent: deque[_Turn] = deque(maxlen=_RECENT)
        #: Each worker's last two turns. One alone may have been slow by chance, or have compiled.
        self._last: dict[str, list[_Turn]] = {}
        #: Running means of the two parts of a turn.
        self._transfers_s = self._train_s = 0.0

    def __contains__(self, client: str) -> bool:
        return client in self._work

    def knows_pace(self, worker: str) -> bool:
        """Returns whether this worker has finished a turn, or lost a race for one."""
        return worker in self._last

    @property
    def has_slow_links(self) -> bool:
        """Whether workers would rest for a notable time between two rounds."""
        return self._transfers_s > max(_SLOW_TRANSFERS_S, _SLOW_TRANSFERS * self._train_s)

    def add(
        self, update: UpdateFacts, seen_s: float, losers: Mapping[str, float], now: float
    ) -> None:
        """Note a turn's time.

        seen_s: the leader's own measure, or 0. losers: how long others have trained it in vain.
        """
        transfers_s = (update.download_s or 0.0) + (update.upload_s or 0.0)
        self._transfers_s += (transfers_s - self._transfers_s) / 8
        self._train_s += (update.train_s - self._train_s) / 8
        work = self._work.pop(update.client, None) or _Factor(log(max(1, update.examples)))
        self._work[update.client] = work
        times = {update.worker: (update.train_s, max(transfers_s, seen_s - update.train_s))}
        for worker, at_least_s in losers.items():
            last = self._last.get(worker)
            known_s, overhead_s = (
                (last[-1].seconds(work.value), last[-1].overhead_s) if last else (0, 0)
            )
            times[worker] = max(_UNFINISHED * at_least_s, known_s) - overhead_s, overhead_s
        for worker, (train_s, overhead_s) in times.items():
            log_s = log(max(train_s, _LEAST_S))
            before = self._last.pop(worker, [])[-1:]
            pace = before[0].pace if before else _Factor(log_s - work.value)
            self._recent.append(_Turn(pace, work, log_s, overhead_s, now))
            self._last[worker] = [*before, self._recent[-1]]
        for turn in [*self._recent] * _PASSES:
            error = turn.log_train_s - turn.pace.value - turn.work.value
            turn.pace.value += error / 2
            turn.work.value += error / 2
        for known in (self._work, self._last):
            if len(known) > _MOST:
                del known[next(iter(known))]

    def seconds(self, client: str, examples: int, workers: Iterable[str]) -> float:
        """Returns the time of a turn on the fastest of these workers. If nothing is known of them,
        it is a time within which most workers would end.
        """
        if not self._recent:
            return inf
        known = self._work.get(client)
        work = known.value if known else max(log(max(1, examples)), self._usual_work())
        last = [self._last[name][-1] for name in workers if name in self._last]
        times = sorted(turn.seconds(work) for turn in last or self._recent)
        return times[0 if last else 3 * (len(times) - 1) // 4]

    def too_slow(self, slots: Mapping[str, int], turns: int, now: float) -> dict[str, float]:
        """Returns the workers that need longer for one turn than the others for all turns of a
        round, each with the time of this round. slots: those of each worker.
        """
        last = {name: self._last[name] for name in slots if name in self._last}
        if len(last) < 2:
            return {}
        work = self._usual_work()
        times = {name: min(turn.seconds(work) for turn in two) for name, two in last.items()}
        ends = merge(
            *(count(s, s) for name, s in times.items() for _ in range(min(slots[name], turns)))
        )
        round_s = next(islice(ends, turns - 1, None), inf)
        slow = [
            name
            for name in sorted(times, key=times.__getitem__, reverse=True)
            if beats(round_s, times[name]) and len(last[name]) > 1
            if now < last[name][-1].ended_at + _RETRY_TURNS * times[name]
        ]
        return dict.fromkeys(slow[:MAX_ENTRIES], round_s)

    def _usual_work(self) -> float:
        return log(fmean(exp(turn.work.value) for turn in self._recent))
