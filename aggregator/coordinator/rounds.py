"""Lets the clients of the default strategy start together, as long as waiting pays.

A *round* begins when a version is published. A client that has answered waits for the next round.
Meanwhile, versions are made at the quorum, but not published. A late client goes on, and its update
counts when it arrives. A late site then starts at once, because a newer version is in its mailbox.

A round first waits until two clients and half of the examples have answered, and while no worker's
slot is idle. Then it has a *grace period*: it waits as long as the expected answers raise its
examples per second. A deadline that the experiment sets ends it too.

A client that is not known to be at work is awaited only for ``PATIENCE`` times its usual duration.
So nobody waits for the absent.

If you change a rule, extend the oracle in ``tests/aggregator/coordinator/test_rounds.py``.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from itertools import chain
from math import fsum, inf, nextafter
from statistics import fmean, median
from typing import NamedTuple

from fluffle.aggregator.coordinator.effects import UpdateRecord
from fluffle.aggregator.coordinator.run_state import RunState
from fluffle.aggregator.coordinator.workers import Workers
from fluffle.aggregator.strategies.methods.balanced.round_step import has_round_step
from fluffle.aggregator.strategies.methods.balanced.strategy import allows_rounds
from fluffle.base.checkpoint_fields import saved_fields
from fluffle.schemas import Assignment, ClientUpdate
from fluffle.schemas.wire.field_types import is_site

PATIENCE = 3.0
#: An expected answer is awaited for this multiple of its time in the round.
SLACK = 1.3


class Grace(NamedTuple):
    """For whom a round waits, and when to ask again."""

    clients: Collection[str]
    until: float


class _Missing(NamedTuple):
    """A client that can still answer."""

    #: When its answer is expected, and until when it counts as present.
    due: float
    present_until: float
    examples: float
    name: str


class Rounds:
    """Knows who has answered in the present round, and how long each client usually needs."""

    SAVED = saved_fields(
        "_opened", "_answered", "_answered_at", "_has_fresh", "_queue_moved_at", "_began",
        "_usual_s", "_examples",
    )  # fmt: skip

    def __init__(self, run: RunState, workers: Workers, known: Iterable[UpdateRecord]) -> None:
        self._run = run
        self._workers = workers
        self._is_allowed = allows_rounds(run.experiment)
        #: None if the clients of this run do not start together.
        self._opened: float | None = None
        #: The clients that have answered in this round, and when the last one has.
        self._answered: set[str] = set()
        self._answered_at = -inf
        #: Whether one of them has trained the round's version. Without this condition, two halves
        #: of the sites could end each other's rounds, and always be late.
        self._has_fresh = False
        #: When a turn has last left the workers' queue.
        self._queue_moved_at = -inf
        self._began: dict[str, float] = {}
        self._usual_s: dict[str, float] = {}
        self._examples = {one.client: one.examples for one in known if self._is_allowed}

    def start_first(self, now: float) -> None:
        """Begin a round with the first version that this leader has, unless one has begun."""
        if self._opened is None:
            self.start(now)

    def start(self, now: float) -> None:
        """Begin a round."""
        if not (self._is_allowed and has_round_step(self._run.buffer.state)):
            return
        turns = self._run.turns
        self._opened = now
        self._answered.clear()
        self._has_fresh = False
        turns.between_rounds.clear()
        at_work = turns.roster.among_any("asked", "working")
        self._began = {name: self._began.get(name, now) for name in at_work}

    def note_turns(self, turns: Iterable[Assignment], now: float) -> None:
        """Note that pooled clients begin."""
        if self._opened is not None:
            self._began |= {turn.client: now for turn in turns}

    def note_answer(self, update: ClientUpdate, now: float) -> None:
        """Note an update that counts."""
        if self._opened is None:
            return
        turns = self._run.turns
        name = update.client
        seconds = max(now - self._began_at(name, self._opened), update.train_s)
        self._usual_s[name] = (self._usual_s.get(name, seconds) + seconds) / 2
        self._examples[name] = update.examples
        if self._has_no_idle_slot(now):
            self._queue_moved_at = now
        self._answered.add(name)
        self._answered_at = now
        is_fresh = update.base_version >= self._run.published
        self._has_fresh |= is_fresh
        self._began.pop(name, None)
        if is_site(name) and not is_fresh:
            self._began[name] = now
        elif not (is_site(name) or name in turns.roster):
            turns.between_rounds.add(name)

    def grace(self, now: float) -> Grace | None:
        """Returns for whom the round waits; None if it may end."""
        if self._opened is None:
            return None
        run = self._run
        latest = inf if run.experiment.awaits_trainings else run.timers.deadline
        missing = self._missing(self._opened, now) if now < latest else []
        if not missing:
            return None
        answered = fsum(self._examples[name] for name in self._answered)
        others = fsum(one.examples for one in missing if one.name not in self._answered)
        # A client that goes on alone pulls the model to its own data. With DP-SGD, the fast clients
        # would use up their few trainings.
        is_alone = len(self._answered) == 1
        needs_more = (is_alone or run.experiment.dp_sgd is not None) and not self._has_version()
        is_free = self._has_no_idle_slot(now)
        if answered < others or not self._has_fresh or needs_more or is_free:
            until = min(one.present_until for one in missing)
        else:
            missing, until = self._worth_waiting(missing, answered, self._opened)
        if until < now:
            return None
        # Other answers may come at the same moment.
        return Grace([one.name for one in missing], min(nextafter(until, inf), latest))

    def _worth_waiting(
        self, missing: list[_Missing], answered: float, opened: float
    ) -> tuple[list[_Missing], float]:
        """Returns the clients that the grace period awaits, and its end."""
        elapsed_s = self._answered_at - opened
        # A round that lacks its quorum waits longer. So does one with a queue, after which a turn
        # is only the last because it has begun last.
        least_s = 0.0 if self._has_version() and self._queue_moved_at < opened else 2 * elapsed_s
        missing = sorted(missing)
        count, until, examples = 0, -inf, answered
        for number, one in enumerate(missing, 1):
            examples += one.examples
            pays_s = max(least_s, elapsed_s * examples / answered)
            if one.due - opened <= pays_s:
                count, until = number, opened + min(pays_s, SLACK * (one.due - opened))
        return missing[:count], until

    def _missing(self, opened: float, now: float) -> list[_Missing]:
        """A client that has never answered is taken to be like the others."""
        usual_s = median(self._usual_s.values() or [inf])
        usual_examples = fmean(self._examples.values() or [1])
        roster = self._run.turns.roster
        found = []
        for name, client in chain(roster.among("asked").items(), roster.among("working").items()):
            seconds = self._usual_s.get(name, usual_s)
            began = self._began_at(name, opened)
            present_until = max(client.until, began + PATIENCE * seconds)
            if present_until >= now:
                # A late client is expected to need as long again as it is late.
                due = began + max(seconds, 2 * (now - began) - seconds)
                examples = self._examples.get(name, usual_examples)
                found.append(_Missing(due, present_until, examples, name))
        return found

    def _has_version(self) -> bool:
        """Returns whether the round has a new version for its clients if it ends now."""
        run = self._run
        return run.turns.unpublished > 0 or run.buffer.size >= run.experiment.quorum

    def _began_at(self, name: str, opened: float) -> float:
        began = self._began.get(name, opened)
        return began if is_site(name) else max(began, self._queue_moved_at)

    def _has_no_idle_slot(self, now: float) -> bool:
        return 0 < self._workers.slots(now) <= len(self._run.turns.open)
