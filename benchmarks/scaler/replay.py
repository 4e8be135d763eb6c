"""Repeats a recorded run with workers that the autoscaler starts and stops.

In the recorded run, every client had its own device. The record has the turns that the aggregator
issued, and how long each one took. In the replay, a turn waits in the queue until a worker is free.
"""

import csv
import math
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path

from autoscale import STATISTICS_S, SYNC_S, Autoscaler, Rules

from fluffle.simulation.events import Clock, Events


@dataclass
class Turn:
    """One turn, with times in seconds. A turn starts when the turns on which it depends have
    ended.
    """

    client: str
    start_s: float
    took_s: float
    gap_s: float = 0.0
    after: set[int] = field(default_factory=set)


def read_turns(file: Path, *, rounds: bool) -> list[Turn]:
    """Returns the turns in a CSV (client, start_s, took_s), in the order in which they were
    issued.

    rounds: if true, a turn depends on all turns that had ended before, also on those of other
    clients. If false, a turn depends only on the last turn of its own client.
    """
    with file.open(newline="") as lines:
        turns = [
            Turn(row["client"], float(row["start_s"]), float(row["took_s"]))
            for row in csv.DictReader(lines)
        ]
    for number, turn in enumerate(turns):
        ended = {
            i: other.start_s + other.took_s
            for i, other in enumerate(turns[:number])
            if other.start_s + other.took_s <= turn.start_s + 1e-6
            and (rounds or other.client == turn.client)
        }
        turn.after = set(ended)
        turn.gap_s = turn.start_s - max(ended.values(), default=0.0)
    return turns


@dataclass(eq=False)
class Pod:
    """A worker with one slot."""

    created_at: float
    ready: bool = False
    told_at: float | None = None
    turn: int | None = None
    ends_at: float = 0.0
    event: int = 0


@dataclass
class Outcome:
    """The result of a replay. Times are in seconds."""

    #: For each change, the time and the new number of replicas.
    replicas: list[tuple[float, int]] = field(default_factory=lambda: [(0.0, 0)])
    #: Turns whose worker was killed because its grace period was over.
    cut: int = 0
    #: The number of workers that were told to stop during a turn, and the longest time that one of
    #: them then needed.
    told: int = 0
    longest_s: float = 0.0
    #: The time when the last turn was answered.
    ended_s: float = 0.0
    #: The time for which all workers together existed, including the time in which they were
    #: stopping.
    pod_s: float = 0.0

    @property
    def peak(self) -> int:
        return max(number for _, number in self.replicas)

    @property
    def zero_s(self) -> float:
        """The time when the last worker was stopped."""
        return self.replicas[-1][0] if self.replicas[-1][1] == 0 else math.inf

    @property
    def returns(self) -> int:
        """How often the number of workers rose again after it had fallen."""
        numbers = [number for _, number in self.replicas]
        falls, found = False, 0
        for before, after in pairwise(numbers):
            found += after > before and falls
            falls = after < before
        return found


class Replay:
    """Repeats a recorded run on a virtual clock, with a queue, workers and the autoscaler.

    grace_s: ``terminationGracePeriodSeconds`` of the workers. start_s: the time from the
    creation of a pod until it takes its first turn. fixed: a constant number of workers, without
    the autoscaler.
    """

    def __init__(
        self,
        turns: list[Turn],
        rules: Rules,
        *,
        grace_s: float,
        start_s: float = 60.0,
        fixed: int = 0,
    ) -> None:
        self._turns, self._rules = turns, rules
        self._grace_s, self._start_s = grace_s, start_s
        self._clock = Clock()
        self._events = Events(self._clock)
        self._scaler = Autoscaler(rules)
        self._queue: deque[int] = deque()
        self._pods: list[Pod] = []
        self._given: set[int] = set()
        self._done: set[int] = set()
        self._seen = 0
        self._scaled = not fixed
        self.outcome = Outcome()
        self._give_out()
        self._scale(fixed)
        if self._scaled:
            self._every(STATISTICS_S, self._look)
            self._every(rules.polling_s, lambda: self._scale(self._ask(self._scaler.poll)))
            self._every(SYNC_S, lambda: self._scale(self._ask(self._scaler.sync)))

    def run(self, *, limit_s: float = 1e6) -> Outcome:
        """Run until all turns are done and no worker is left. Raises: RuntimeError if this takes
        longer than ``limit_s``.
        """
        while len(self._done) < len(self._turns) or (self._pods and self._scaled):
            if self._events.next_at > limit_s:
                raise RuntimeError(f"not over after {limit_s:.0f} s")
            self._events.advance()
        for pod in list(self._pods):
            self._leave(pod)
        return self.outcome

    @property
    def _staying(self) -> list[Pod]:
        """The workers that a Deployment counts: all except those that were told to stop."""
        return [pod for pod in self._pods if pod.told_at is None]

    def _ask(self, step: Callable[[float, float, int], int]) -> int:
        return step(self._clock.now, self._seen, len(self._staying))

    def _every(self, seconds: float, act: Callable[[], None]) -> None:
        def again() -> None:
            act()
            self._after(seconds, again)

        self._events.at(seconds, again, None)

    def _look(self) -> None:
        unacked = sum(pod.turn is not None for pod in self._pods)
        self._seen = len(self._queue) + (unacked if self._rules.count_unacked else 0)

    def _after(self, seconds: float, act: Callable[[], None]) -> None:
        self._events.at(self._clock.now + seconds, act, None)

    def _give_out(self) -> None:
        for number, turn in enumerate(self._turns):
            if number not in self._given and turn.after <= self._done:
                self._given.add(number)
                self._after(turn.gap_s, lambda n=number: self._queued(n))

    def _queued(self, number: int) -> None:
        self._queue.append(number)
        self._hand_out()

    def _hand_out(self) -> None:
        for pod in self._staying:
            if self._queue and pod.ready and pod.turn is None:
                pod.turn = self._queue.popleft()
                pod.ends_at = self._clock.now + self._turns[pod.turn].took_s
                pod.event = self._events.at(pod.ends_at, lambda p=pod: self._answered(p), pod)

    def _answered(self, pod: Pod) -> None:
        assert pod.turn is not None
        self._done.add(pod.turn)
        pod.turn, self.outcome.ended_s = None, self._clock.now
        if pod.told_at is not None:
            self.outcome.longest_s = max(self.outcome.longest_s, self._clock.now - pod.told_at)
            self._leave(pod)
        self._give_out()
        self._hand_out()

    def _scale(self, number: int) -> None:
        staying = self._staying
        if number == len(staying):
            return
        self.outcome.replicas.append((self._clock.now, number))
        for _ in range(number - len(staying)):
            pod = Pod(self._clock.now)
            self._pods.append(pod)
            self._after(self._start_s, lambda p=pod: self._started(p))
        # Kubernetes does not know which workers are busy. Assume the worst case: it stops the
        # workers whose turns take longest.
        staying.sort(key=lambda pod: pod.ends_at if pod.turn is not None else 0.0, reverse=True)
        for pod in staying[: max(0, len(staying) - number)]:
            pod.told_at = self._clock.now
            if pod.turn is None:
                self._leave(pod)
            else:
                self.outcome.told += 1
                self._after(self._grace_s, lambda p=pod: self._killed(p))

    def _leave(self, pod: Pod) -> None:
        self._pods.remove(pod)
        self.outcome.pod_s += self._clock.now - pod.created_at

    def _started(self, pod: Pod) -> None:
        pod.ready = True
        self._hand_out()

    def _killed(self, pod: Pod) -> None:
        if pod.turn is not None:
            self._events.cancel(pod.event)
            self.outcome.cut += 1
            self._queue.appendleft(pod.turn)  # the broker gives the turn to another worker
            pod.turn = None
            self._leave(pod)
            self._hand_out()
