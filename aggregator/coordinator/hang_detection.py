"""Follows the pauses that clients report, and applies ``schemas.hang_timeout`` to each client."""

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from math import inf

from fluffle.aggregator.coordinator.effects import UpdateRecord
from fluffle.schemas.hang_timeout import (
    FIRST_WAIT_S,
    FIRST_WAIT_WITH_STEPS_S,
    LONGEST_S,
    hang_timeout_s,
    recent_pauses,
)
from fluffle.schemas.wire.pause_header import PauseReport

#: A site that starts more often without an update crashes in each training, and is restarted.
MOST_STARTS = 3
#: The number of clients whose pauses are remembered.
_CLIENTS = 10_000


@dataclass(slots=True)
class _Training:
    began_at: float
    moved_at: float
    heard_at: float
    #: The wait ends at this time, unless the training moves.
    limit: float = inf
    longest_pause_s: float = 0.0
    has_steps: bool = False

    def move(self, at: float) -> None:
        """Note the time of the last progress. A pause is known only as far as it was reported."""
        # Reports are rounded and delayed, so the same progress seems to have different times.
        if at >= self.heard_at:
            pause_s = self.heard_at - max(self.moved_at, self.began_at)
            self.longest_pause_s = max(self.longest_pause_s, pause_s)
        self.moved_at = max(self.moved_at, at)


class HangDetector:
    """The progress of the reported trainings, and the longest pauses of earlier ones."""

    def __init__(self, known: Iterable[UpdateRecord] = ()) -> None:
        """known: updates from before this aggregator's start, the oldest first."""
        self._trainings: dict[str, _Training] = {}
        self._starts: Counter[str] = Counter()
        #: The pooled clients that have had a training hang since their last update.
        self._hung: set[str] = set()
        self._earlier: dict[str, tuple[float, ...]] = {}
        for update in known:
            if took_s := max(update.train_s, update.slot_s):  # a site may keep its times secret
                self._remember(update.client, took_s)

    def limit_after(
        self, client: str, now: float, pause_report: PauseReport | None, holds_s: float
    ) -> float:
        """Note a report. Returns the time at which the wait ends without further progress.

        holds_s: the time within which the next report must come. No limit is shorter.
        """
        moved_at = now - pause_report.seconds if pause_report else now
        training = self._trainings.setdefault(client, _Training(now, moved_at, now))
        if pause_report is not None:
            training.move(moved_at)
            training.has_steps |= pause_report.has_steps
        training.heard_at = now
        if client in self._hung or self.keeps_restarting(client):
            return -inf
        earlier = self._earlier.get(client, ())
        first_s = (
            FIRST_WAIT_WITH_STEPS_S if pause_report and pause_report.has_steps else FIRST_WAIT_S
        )
        least_s = holds_s if earlier else first_s
        allowed_s = hang_timeout_s((training.longest_pause_s, *earlier), least_s)
        training.limit = min(training.moved_at + allowed_s, training.began_at + LONGEST_S)
        return training.limit

    def seems_hung(self, client: str) -> bool:
        """Returns whether the client's last report has shown most of the allowed pause. If its wait
        has ended, this tells a training that hangs from a client that has gone.
        """
        training = self._trainings.get(client)
        return training is not None and 2 * training.heard_at > training.moved_at + training.limit

    def reported(self) -> Iterable[str]:
        """Returns the clients whose training was reported, and has not given an update."""
        return self._trainings.keys()

    def pause_s(self, client: str, now: float) -> float:
        """Returns how long the client's training has made no progress; 0 if it has none."""
        training = self._trainings.get(client)
        return now - training.moved_at if training else 0.0

    def answered(self, client: str, train_s: float, now: float) -> None:
        """Learn from a training that has given an update, even if this update was too late."""
        self._starts.pop(client, None)
        self._hung.discard(client)
        pause_s = train_s
        if (training := self._trainings.pop(client, None)) is not None:
            training.move(now)
            pause_s = max(training.longest_pause_s, 0.0 if training.has_steps else train_s)
        self._remember(client, pause_s)

    def forget(self, client: str) -> None:
        """Forget a training that will give no update."""
        self._trainings.pop(client, None)

    def begins_turn(self, client: str) -> None:
        """Note that a pooled client trains another turn. If its last one hangs, nobody waits for
        this one, or two clients that hang in each turn could hold a version for ever.
        """
        if self.seems_hung(client):
            self._hung.add(client)
        self.forget(client)

    def started(self, site: str) -> None:
        """Note that a site's process has begun to take part."""
        self.forget(site)
        self._starts[site] += 1

    def keeps_restarting(self, site: str) -> bool:
        """Returns whether the site has started too often since its last update."""
        return self._starts[site] > MOST_STARTS

    def _remember(self, client: str, pause_s: float) -> None:
        self._earlier[client] = recent_pauses(self._earlier.pop(client, ()), pause_s)
        if len(self._earlier) > _CLIENTS:
            del self._earlier[next(iter(self._earlier))]
