"""Says whether a round has its quorum, and for whom it then still waits.

A round has its quorum when two clients and half of the examples have answered, and no further turn
waits for a worker. Then it has a *grace period*: it waits as long as the expected answers raise its
examples per second. A quorum or a trigger that the experiment sets replaces both. A late client
goes on, and its update counts when it arrives. But if ``straggler_wait`` finds too many examples
far behind, the round waits for them.

Nobody waits for the absent. ``liveness`` knows how long a site or a reported training is present.
Any other turn is awaited only for ``PATIENCE`` times its client's usual duration.

If you change a rule, extend the oracle in ``tests/aggregator/coordinator/test_rounds.py``.
"""

from collections.abc import Iterable, Iterator, Mapping
from math import inf, nextafter
from statistics import median
from typing import NamedTuple

from fluffle.aggregator.coordinator.dispatcher import Dispatcher
from fluffle.aggregator.coordinator.effects import UpdateRecord
from fluffle.aggregator.coordinator.run_state import RunState
from fluffle.aggregator.coordinator.straggler_wait import StragglerWait
from fluffle.aggregator.coordinator.version_decision import Reason, Wait
from fluffle.aggregator.coordinator.workers import Workers
from fluffle.base.checkpoint_fields import saved_fields
from fluffle.schemas import Assignment, ClientUpdate
from fluffle.schemas.wire.field_types import is_site

PATIENCE = 3.0
#: An expected answer is awaited for this multiple of its time in the round.
SLACK = 1.3
#: A client that has never answered is expected to need up to this multiple of its time so far. The
#: more alike the others are, the less.
_UNKNOWN = 1.5
#: The usual duration is that of so many of the last answers.
_RECENT = 100
#: A wait is judged again when this part of its clients has changed. Otherwise, the time of a round
#: would grow with the square of its clients.
_CHANGE = 1 / 32
#: With fewer clients for each slot, the spares' late updates cost more rounds than they save time.
_SPARES_FROM = 3


class Quorum(NamedTuple):
    """Whether the open round has its quorum, and for whom it waits."""

    is_reached: bool
    wait: Wait | None = None


class Rounds:
    """Knows how long each client usually needs, and when it has begun."""

    SAVED = saved_fields(
        "_opened", "_answered_at", "_has_fresh", "_queue_moved_at", "_began", "_usual_s",
        "_recent_s", "_judged", _answered=None, _examples=None,
    )  # fmt: skip

    def __init__(
        self,
        run: RunState,
        workers: Workers,
        dispatcher: Dispatcher,
        stragglers: StragglerWait,
        buffered: Iterable[UpdateRecord],
    ) -> None:
        self._run = run
        self._workers = workers
        self._dispatcher = dispatcher
        self._stragglers = stragglers
        self._is_on = run.experiment.has_rounds
        #: When the round has begun. None until this leader has a version.
        self._opened: float | None = None
        self._answered_at = -inf
        #: Whether a client has trained the round's version. Without this condition, two halves of
        #: the sites could end each other's rounds, and always be late.
        self._has_fresh = any(not record.staleness for record in buffered)
        #: When a turn has last left the workers' queue.
        self._queue_moved_at = -inf
        self._began: dict[str, float] = {}
        self._usual_s: dict[str, float] = {}
        self._recent_s: list[float] = []
        #: The last result that was a wait, after the number of clients that were at work then.
        self._judged: tuple[int, bool, tuple[object, ...]] | None = None

    def start_first(self, now: float) -> None:
        """Begin a round with the first version that this leader has, unless one has begun."""
        if self._opened is None:
            self._opened = self._answered_at = now

    def start(self, now: float) -> None:
        """Begin the round of a new version."""
        self._opened = self._answered_at = now
        self._has_fresh = False
        self._judged = None
        # Without a memory, fast clients would fill one small quorum after the other.
        run = self._run
        if run.experiment.aggregation.quorum is None or run.buffer.remembers or not run.turns.open:
            run.turns.between_rounds.clear()
        at_work = self._run.turns.roster.among_any("asked", "working")
        for site in self._run.experiment.residents:
            began = self._began.pop(site, now)
            if site in at_work:
                self._began[site] = began

    def note_turns(self, turns: Iterable[Assignment], now: float) -> None:
        """Note that pooled clients begin."""
        if self._is_on:
            self._began |= {turn.client: now for turn in turns}

    def note_answer(self, update: ClientUpdate, now: float) -> None:
        """Note an update that counts."""
        self._stragglers.note_examples(update.client, update.examples)
        if not self._is_on:
            return
        self.start_first(now)
        name = update.client
        seconds = max(now - self._began_at(name), update.train_s)
        self._usual_s[name] = (self._usual_s.get(name, seconds) + seconds) / 2
        self._recent_s = [*self._recent_s[1 - _RECENT :], seconds]
        if self._has_queue(now):
            self._queue_moved_at = now
        self._answered_at = now
        is_fresh = update.base_version >= self._run.version
        self._has_fresh |= is_fresh
        self._began.pop(name, None)
        if is_site(name) and not is_fresh:
            self._began[name] = now  # a newer version is in its mailbox

    def state(self, is_triggered: bool, now: float) -> Quorum:
        """is_triggered: whether the buffer satisfies the experiment's trigger."""
        run = self._run
        if run.experiment.has_grace:
            least = min(2, run.experiment.in_flight)
            held = run.buffer.held
            is_new = run.experiment.task.clients and not self._recent_s
            if (is_new and now < run.timers.deadline) or self._dispatcher.is_resuming(now):
                least = run.experiment.in_flight  # after a restart, the others get new turns first
            if len(held.clients) < least or held.updates < run.experiment.min_updates:
                return Quorum(is_reached=False)
        elif not (self._judged or (is_triggered and self._stragglers.looks_at(run.version))):
            return Quorum(is_triggered)  # a user's trigger need not fire again after a wait
        roster = run.turns.roster
        at_work = sum(len(roster.among(state)) for state in ("asked", "working", "new"))
        if self._judged is not None:
            before, has_quorum, stored = self._judged
            wait = Wait._make(stored)
            is_alike = abs(at_work - before) + 1 < _CHANGE * len(wait.clients)
            if is_alike and now < wait.until and not self.has_spares(now):
                return Quorum(has_quorum, wait)
        found = self._judge(now)
        self._judged = None if found.wait is None else (at_work, found.is_reached, (*found.wait,))
        return found

    def has_spares(self, now: float) -> bool:
        """Returns whether clients train on although they have answered, so that no worker rests
        while the last updates and the next version travel. Such an update counts a round later.
        """
        experiment = self._run.experiment
        limit = experiment.max_staleness
        return (
            self._workers.waits_for_links
            and 0 < _SPARES_FROM * self._workers.slots(now) <= experiment.concurrency
            and (limit is None or limit > 1)
            and not experiment.may_have_epsilon  # a further training costs privacy
        )

    def _judge(self, now: float) -> Quorum:
        run = self._run
        answered = run.buffer.held.clients
        if not run.experiment.has_grace:
            # A slow worker must not hold up a quorum that the experiment sets.
            if self._is_on and len(self._workers) and not run.experiment.has_own_speeds:
                return Quorum(is_reached=True)
            return Quorum(True, self._behind(self._missing(now), now))
        if self.has_spares(now) and len(answered) >= run.experiment.in_flight:
            return Quorum(is_reached=True)
        missing = self._missing(now)
        there = self._stragglers.total(answered)
        others = self._stragglers.total(name for name in missing if name not in answered)
        if missing and (there < others or not self._has_fresh or self._has_queue(now)):
            return Quorum(False, _wait_for(missing, _next_change(missing.values())))
        return Quorum(True, self._grace(missing, there, now) or self._behind(missing, now))

    def _grace(self, missing: Mapping[str, float], there: float, now: float) -> Wait | None:
        """there: the examples that have answered."""
        assert self._opened is not None
        opened = self._opened
        elapsed_s = self._answered_at - opened
        # After a queue, a turn is only the last because it has begun last.
        least_s = 0.0 if self._queue_moved_at < opened else 2 * elapsed_s
        expected = sorted(zip(self._due(missing, now), missing.values(), missing, strict=True))
        count, until, examples = 0, -inf, there
        for number, (due, _, name) in enumerate(expected, 1):
            examples += self._stragglers.examples(name)
            pays_s = max(least_s, elapsed_s * examples / there)
            if due - opened <= pays_s:
                count, until = number, opened + min(pays_s, SLACK * (due - opened))
        return _wait_for((name for *_, name in expected[:count]), until) if until >= now else None

    def _behind(self, missing: Mapping[str, float], now: float) -> Wait | None:
        run = self._run
        roster, answered = run.turns.roster, run.buffer.held.clients
        until = {name: time for name, time in missing.items() if name not in answered}
        names = self._stragglers.awaited(run.version, {n: roster[n] for n in until}, len(answered))
        if not names:
            return None
        limit = max(max(until[name], roster[name].limit) for name in names)
        reason: Reason = "behind" if run.version or self._is_on else "second"
        return Wait(reason, names, _next_change(until[name] for name in names), limit)

    def _missing(self, now: float) -> dict[str, float]:
        """Returns the clients that can still answer, and until when each counts as present."""
        run = self._run
        roster = run.turns.roster
        answered = run.buffer.held.clients if self._is_on else ()
        usual_s = median(self._sorted_recent_s())
        until = {}
        for name, client in roster.among("asked").items():
            until[name] = client.until
            if self._is_on and not is_site(name):
                patience_s = PATIENCE * self._expected_s(name, usual_s)
                until[name] = nextafter(self._began_at(name) + patience_s, inf)
        until |= {name: client.until for name, client in roster.among("working").items()}
        found = {
            name: time
            for name, time in until.items()
            if time > now and (name not in answered or is_site(name))
        }
        # People start their sites one after the other.
        if run.experiment.has_grace and run.timers.deadline > now:
            found |= dict.fromkeys(roster.among("new"), run.timers.deadline)
        return found

    def _due(self, names: Iterable[str], now: float) -> Iterator[float]:
        """Yields when the answer of each client is expected."""
        new = self._run.turns.roster.among("new")
        recent = self._sorted_recent_s()
        usual_s = median(recent)
        low, high = recent[len(recent) // 4], recent[-1 - len(recent) // 4]
        spread = min(_UNKNOWN, high * high / (low * low)) if 0 < low < high else 1.0
        for name in names:
            seconds = self._expected_s(name, usual_s)
            began = self._began_at(name)
            # A late client is expected to need as long again as it is late.
            due = began + max(seconds, 2 * (now - began) - seconds)
            if name not in self._usual_s and self._dispatcher.due(name) == inf:
                due = max(due, began + spread * (now - began))
            yield inf if name in new else due

    def _expected_s(self, name: str, usual_s: float) -> float:
        """Returns how long a client is expected to need. usual_s: for one that is unknown."""
        # The client's last turn may have been on a much faster or slower machine.
        if (placed := self._dispatcher.due(name)) < inf:
            return placed - self._began_at(name)
        return self._usual_s.get(name, usual_s)

    def _sorted_recent_s(self) -> list[float]:
        return sorted(self._recent_s) or [self._run.experiment.deadline_s / PATIENCE]

    def _began_at(self, name: str) -> float:
        assert self._opened is not None
        began = self._began.get(name, self._opened)
        return began if is_site(name) else max(began, self._queue_moved_at)

    def _has_queue(self, now: float) -> bool:
        """Returns whether the round has a turn for every slot of the workers."""
        if not (slots := self._workers.slots(now)):
            return False
        run = self._run
        places = run.experiment.in_flight - len(run.buffer.held.clients)
        return slots <= min(len(run.turns.open), places if self.has_spares(now) else inf)


def _next_change(presences: Iterable[float]) -> float:
    """Returns when enough presences have ended to judge a wait again."""
    ends = sorted(presences)
    return ends[int(_CHANGE * len(ends))]


def _wait_for(names: Iterable[str], until: float) -> Wait:
    until = nextafter(until, inf)  # other answers may come at the same moment
    return Wait("answers", list(names), until, until)
