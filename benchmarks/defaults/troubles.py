"""Runs random federations whose clients hang or leave for good, or of which few are at work.

    python benchmarks/defaults/troubles.py [FIRST_SEED [COUNT]]

The rounds beside them know who will not answer, and never wait for such a client.
"""

import heapq
import math
import sys
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from statistics import median

import numpy as np
from federations import Compressor, Federation
from trials import ROUNDS, UPDATES, DefaultRun
from tuned_rounds import best_times, targets_of, time_needed, times_of

from fluffle.aggregator.coordinator.effects import MakeVersion
from fluffle.schemas import ClientUpdate
from fluffle.schemas.wire.pause_header import PauseReport

KINDS = ("hang", "leave", "few at work")
#: The seconds between two reports of a training.
SITE_REPORTS_S, WORKER_REPORTS_S = 10, 60


@dataclass(frozen=True)
class Trouble:
    federation: Federation
    kind: str
    #: The time of the run.
    seconds: float
    #: For each client: from this time on, no training that it begins gives an update.
    ends: np.ndarray
    #: How many clients can train at the same time.
    at_once: int
    #: Whether a site says that it leaves, and whether a training counts steps before it hangs.
    tells: bool

    @classmethod
    def draw(cls, seed: int) -> Trouble:
        federation = Federation.draw(seed)
        rng = np.random.default_rng([seed, 2])
        durations = federation.seconds / np.median(federation.seconds) * rng.choice([10, 300])
        clients = len(durations)
        kind = str(rng.choice(KINDS))
        at_once = clients
        if kind == "hang":
            lost = rng.integers(1, min(3, clients // 2), endpoint=True)
        elif kind == "leave":
            lost = rng.integers(1, clients // 2, endpoint=True)
        elif seed % 2:  # a site is at work as long as it is there
            lost = max(1, clients - rng.integers(1, 3, endpoint=True))
        else:
            at_once = int(rng.integers(1, min(5, clients - 1), endpoint=True))
            lost = rng.integers(0, clients // 4, endpoint=True)
        updates_per_second = at_once * np.mean(1 / durations)
        seconds = min(ROUNDS * durations.max(), UPDATES / updates_per_second)
        ends = np.full(clients, math.inf)
        # A fifth of the lost clients never give an update.
        ends[rng.permutation(clients)[:lost]] = seconds * rng.uniform(-0.125, 0.5, lost).clip(0)
        federation = replace(federation, seconds=durations, event="none")
        return cls(federation, kind, seconds, ends, at_once, tells=rng.random() < 0.5)

    def __str__(self) -> str:
        return (
            f"{str(self.federation).removesuffix(', none')}, {self.kind}: "
            f"{np.isfinite(self.ends).sum()} lost{', telling' if self.tells else ''}, "
            f"{self.at_once} at once, {self.seconds:.0f} s"
        )

    def cohort(self, now: float, rng: np.random.Generator) -> np.ndarray:
        return rng.permutation(np.flatnonzero(now < self.ends))[: self.at_once]

    def in_rounds(self) -> np.ndarray:
        """Returns the accuracy at the times of ``DefaultRun.curve``. A round that is under way
        counts as finished.
        """
        federation = self.federation
        rows = federation.rows()
        rng = np.random.default_rng(federation.seed)
        weights = federation.first_weights()
        received = Compressor(federation).received
        now = 0.0
        curve = []
        for moment in np.arange(1, ROUNDS + 1) * self.seconds / ROUNDS:
            while now < moment - 1e-6:
                chosen = self.cohort(now, rng)
                trained = [
                    received(client, weights, federation.trained(weights, rows[client], rng))
                    for client in chosen
                ]
                weights = np.average(trained, 0, federation.sizes[chosen]).astype(np.float32)
                now += federation.durations(rng)[chosen].max()
            curve.append(federation.accuracy(weights))
        return 100 * np.array(curve)


class TroubledRun(DefaultRun):
    """A lost client reports a training that stands still, says that it leaves, or falls silent."""

    def __init__(self, trouble: Trouble, **more_tables) -> None:
        is_limited = trouble.at_once < len(trouble.ends)
        tables = {"participation": {"concurrency": trouble.at_once}} if is_limited else {}
        super().__init__(trouble.federation, trouble.seconds, **tables, **more_tables)
        self.trouble = trouble
        #: What lost clients will tell the coordinator, and when.
        self.signs: list[tuple[float, int, Callable]] = []
        #: For each client that hangs: when its newest training began.
        self.hangs_since: dict[str, float] = {}
        self.version_times = [0.0]

    def longest_wait(self) -> float:
        """Returns the longest time without a version, in seconds."""
        return np.diff([*self.version_times, self.seconds]).max()

    def advance(self, limit: float) -> bool:
        due = self.signs[0][0] if self.signs else math.inf
        if super().advance(min(limit, due)):
            return True
        if due > limit:
            return False
        self.now, _, tell = heapq.heappop(self.signs)
        self.carry_out(tell())
        return True

    def carry_out(self, effects) -> None:
        if any(isinstance(effect, MakeVersion) for effect in effects):
            self.version_times.append(self.now)
        super().carry_out(effects)

    def train(self, client: str, update_id: str, turn: int) -> None:
        trouble = self.trouble
        if self.now < trouble.ends[int(client.removeprefix("site-"))]:
            super().train(client, update_id, turn)
            return
        self.idle.pop(client, None)
        if trouble.kind == "hang":
            if client not in self.hangs_since:
                self.report_later(client)
            self.hangs_since[client] = self.now
        elif self.sites and trouble.tells:
            self.tell_in(0, partial(self.coordinator.on_left, client, self.now))

    def send(self, update: ClientUpdate, seconds: float) -> None:
        super().send(update.model_copy(update={"train_s": seconds}), seconds)

    def report_later(self, client: str) -> None:
        seconds = SITE_REPORTS_S if self.sites else WORKER_REPORTS_S
        self.tell_in(seconds, partial(self.report, client))

    def report(self, client: str):
        self.report_later(client)
        pause_report = PauseReport(int(self.now - self.hangs_since[client]), self.trouble.tells)
        return self.coordinator.on_report(client, self.now, pause_report)

    def tell_in(self, seconds: float, tell: Callable) -> None:
        heapq.heappush(self.signs, (self.now + seconds, next(self.order), tell))


@dataclass(frozen=True)
class Trial:
    trouble: Trouble
    #: The default's lead at equal times, in points, in the mean of the last third.
    mean: float
    #: How many times sooner than tuned rounds the default reaches each of their targets.
    sooner: np.ndarray
    #: The longest time without a version, in trainings of the slowest client.
    wait: float
    #: The clients of which an update was rejected. All are honest.
    rejected: set[int]

    @classmethod
    def of(cls, trouble: Trouble, **keys) -> Trial:
        run = TroubledRun(trouble, aggregation=keys)
        ours, theirs = run.curve(), trouble.in_rounds()
        targets = targets_of(theirs)
        tuned = best_times(trouble.federation, trouble.cohort, trouble.seconds, targets)
        sooner = tuned / times_of(ours, trouble.seconds, targets)
        wait = run.longest_wait() / trouble.federation.seconds.max()
        return cls(trouble, (ours - theirs)[-ROUNDS // 3 :].mean(), sooner, wait, run.rejected)

    def __str__(self) -> str:
        return (
            f"{self.mean:+5.1f}, tuned {time_needed([self.sooner])}, wait {self.wait:4.1f}; "
            f"{self.trouble}{'; UNFAIR' if self.rejected else ''}"
        )


def print_rows(rows: dict[str, list[Trial]]) -> None:
    print("| | federations | median | worst | 1 behind | tuned | median wait | longest wait |")
    for title, trials in rows.items():
        if not trials:
            continue
        means = [trial.mean for trial in trials]
        waits = [trial.wait for trial in trials]
        print(
            f"| {title} | {len(trials)} | {median(means):+.1f} | {min(means):+.1f} "
            f"| {sum(mean < -1 for mean in means)} | {time_needed([t.sooner for t in trials])} "
            f"| {median(waits):.1f} | {max(waits):.1f} |"
        )


def main(first: int = 2000, number: int = 60) -> None:
    trials = []
    for seed in range(first, first + number):
        trials.append(Trial.of(Trouble.draw(seed)))
        print(trials[-1], flush=True)
    print_rows({kind: [one for one in trials if one.trouble.kind == kind] for kind in KINDS})


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
