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

from fluffle.aggregator.coordinator.state import Run
from fluffle.aggregator.coordinator.version_decision import Reason, Wait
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


def start_first(run: Run, now: float) -> None:
    """Begin a round with the first version that this leader has, unless one has begun."""
    if run.rounds.opened is None:
        run.rounds.opened = run.rounds.answered_at = now


def start(run: Run, now: float) -> None:
    """Begin the round of a new version."""
    run.rounds.opened = run.rounds.answered_at = now
    run.rounds.has_fresh = False
    run.rounds.judged = None
    # Without a memory, fast clients would fill one small quorum after the other.
    if run.experiment.aggregation.quorum is None or run.buffer.remembers or not run.turns.open:
        run.turns.between_rounds.clear()
    at_work = run.roster.among_any("asked", "working")
    for site in run.experiment.residents:
        began = run.rounds.began.pop(site, now)
        if site in at_work:
            run.rounds.began[site] = began


def note_turns(run: Run, turns: Iterable[Assignment], now: float) -> None:
    """Note that pooled clients begin."""
    if run.rules.has_rounds:
        run.rounds.began |= {turn.client: now for turn in turns}


def note_answer(run: Run, update: ClientUpdate, now: float) -> None:
    """Note an update that counts."""
    run.stragglers.note_examples(update.client, update.examples)
    if not run.rules.has_rounds:
        return
    start_first(run, now)
    name = update.client
    seconds = max(now - _began_at(run, name), update.train_s)
    run.rounds.usual_s[name] = (run.rounds.usual_s.get(name, seconds) + seconds) / 2
    run.rounds.recent_s = [*run.rounds.recent_s[1 - _RECENT :], seconds]
    if _has_queue(run, now):
        run.rounds.queue_moved_at = now
    run.rounds.answered_at = now
    is_fresh = update.base_version >= run.version
    run.rounds.has_fresh |= is_fresh
    run.rounds.began.pop(name, None)
    if is_site(name) and not is_fresh:
        run.rounds.began[name] = now  # a newer version is in its mailbox


def quorum(run: Run, is_triggered: bool, now: float) -> Quorum:
    """Judges the open round. is_triggered: whether its buffer satisfies the trigger."""
    if run.rules.has_grace:
        least = min(2, run.experiment.in_flight)
        held = run.buffer.held
        is_new = run.experiment.task.clients and not run.rounds.recent_s
        if (is_new and now < run.timers.deadline) or run.dispatcher.is_resuming(now):
            least = run.experiment.in_flight  # after a restart, the others get new turns first
        if len(held.clients) < least or held.updates < run.rules.min_updates:
            return Quorum(is_reached=False)
    elif not (run.rounds.judged or (is_triggered and run.stragglers.looks_at(run.version))):
        return Quorum(is_triggered)  # a user's trigger need not fire again after a wait
    roster = run.roster
    at_work = sum(len(roster.among(state)) for state in ("asked", "working", "new"))
    if run.rounds.judged is not None:
        before, has_quorum, stored = run.rounds.judged
        wait = Wait._make(stored)
        is_alike = abs(at_work - before) + 1 < _CHANGE * len(wait.clients)
        if is_alike and now < wait.until and not has_spares(run, now):
            return Quorum(has_quorum, wait)
    found = _judge(run, now)
    run.rounds.judged = None if found.wait is None else (at_work, found.is_reached, (*found.wait,))
    return found


def has_spares(run: Run, now: float) -> bool:
    """Returns whether clients train on although they have answered, so that no worker rests
    while the last updates and the next version travel. Such an update counts a round later.
    """
    experiment = run.experiment
    limit = experiment.max_staleness
    return (
        run.workers.waits_for_links
        and 0 < _SPARES_FROM * run.workers.slots(now) <= experiment.concurrency
        and (limit is None or limit > 1)
        and not experiment.may_have_epsilon  # a further training costs privacy
    )


def _judge(run: Run, now: float) -> Quorum:
    answered = run.buffer.held.clients
    if not run.rules.has_grace:
        # A slow worker must not hold up a quorum that the experiment sets.
        if run.rules.has_rounds and len(run.workers) and not run.experiment.has_own_speeds:
            return Quorum(is_reached=True)
        return Quorum(True, _behind(run, _missing(run, now), now))
    if has_spares(run, now) and len(answered) >= run.experiment.in_flight:
        return Quorum(is_reached=True)
    missing = _missing(run, now)
    there = run.stragglers.total(answered)
    others = run.stragglers.total(name for name in missing if name not in answered)
    if missing and (there < others or not run.rounds.has_fresh or _has_queue(run, now)):
        return Quorum(False, _wait_for(missing, _next_change(missing.values())))
    return Quorum(True, _grace(run, missing, there, now) or _behind(run, missing, now))


def _grace(run: Run, missing: Mapping[str, float], there: float, now: float) -> Wait | None:
    """Returns the wait that raises the examples per second. there: those that have answered."""
    assert run.rounds.opened is not None
    opened = run.rounds.opened
    elapsed_s = run.rounds.answered_at - opened
    # After a queue, a turn is only the last because it has begun last.
    least_s = 0.0 if run.rounds.queue_moved_at < opened else 2 * elapsed_s
    expected = sorted(zip(_due(run, missing, now), missing.values(), missing, strict=True))
    count, until, examples = 0, -inf, there
    for number, (due, _, name) in enumerate(expected, 1):
        examples += run.stragglers.examples(name)
        pays_s = max(least_s, elapsed_s * examples / there)
        if due - opened <= pays_s:
            count, until = number, opened + min(pays_s, SLACK * (due - opened))
    return _wait_for((name for *_, name in expected[:count]), until) if until >= now else None


def _behind(run: Run, missing: Mapping[str, float], now: float) -> Wait | None:
    roster, answered = run.roster, run.buffer.held.clients
    until = {name: time for name, time in missing.items() if name not in answered}
    names = run.stragglers.awaited(run.version, {n: roster[n] for n in until}, len(answered))
    if not names:
        return None
    limit = max(max(until[name], roster[name].limit) for name in names)
    reason: Reason = "behind" if run.version or run.rules.has_rounds else "second"
    return Wait(reason, names, _next_change(until[name] for name in names), limit)


def _missing(run: Run, now: float) -> dict[str, float]:
    """Returns the clients that can still answer, and until when each counts as present."""
    roster = run.roster
    answered = run.buffer.held.clients if run.rules.has_rounds else ()
    usual_s = median(_sorted_recent_s(run))
    until = {}
    for name, client in roster.among("asked").items():
        until[name] = client.until
        if run.rules.has_rounds and not is_site(name):
            patience_s = PATIENCE * _expected_s(run, name, usual_s)
            until[name] = nextafter(_began_at(run, name) + patience_s, inf)
    until |= {name: client.until for name, client in roster.among("working").items()}
    found = {
        name: time
        for name, time in until.items()
        if time > now and (name not in answered or is_site(name))
    }
    # People start their sites one after the other.
    if run.rules.has_grace and run.timers.deadline > now:
        found |= dict.fromkeys(roster.among("new"), run.timers.deadline)
    return found


def _due(run: Run, names: Iterable[str], now: float) -> Iterator[float]:
    """Yields when the answer of each client is expected."""
    new = run.roster.among("new")
    recent = _sorted_recent_s(run)
    usual_s = median(recent)
    low, high = recent[len(recent) // 4], recent[-1 - len(recent) // 4]
    spread = min(_UNKNOWN, high * high / (low * low)) if 0 < low < high else 1.0
    for name in names:
        seconds = _expected_s(run, name, usual_s)
        began = _began_at(run, name)
        # A late client is expected to need as long again as it is late.
        due = began + max(seconds, 2 * (now - began) - seconds)
        if name not in run.rounds.usual_s and run.dispatcher.due(name) == inf:
            due = max(due, began + spread * (now - began))
        yield inf if name in new else due


def _expected_s(run: Run, name: str, usual_s: float) -> float:
    """Returns how long a client is expected to need. usual_s: for one that is unknown."""
    # The client's last turn may have been on a much faster or slower machine.
    if (placed := run.dispatcher.due(name)) < inf:
        return placed - _began_at(run, name)
    return run.rounds.usual_s.get(name, usual_s)


def _sorted_recent_s(run: Run) -> list[float]:
    return sorted(run.rounds.recent_s) or [run.experiment.deadline_s / PATIENCE]


def _began_at(run: Run, name: str) -> float:
    assert run.rounds.opened is not None
    began = run.rounds.began.get(name, run.rounds.opened)
    return began if is_site(name) else max(began, run.rounds.queue_moved_at)


def _has_queue(run: Run, now: float) -> bool:
    """Returns whether the round has a turn for every slot of the workers."""
    if not (slots := run.workers.slots(now)):
        return False
    places = run.experiment.in_flight - len(run.buffer.held.clients)
    return slots <= min(len(run.turns.open), places if has_spares(run, now) else inf)


def _next_change(presences: Iterable[float]) -> float:
    """Returns when enough presences have ended to judge a wait again."""
    ends = sorted(presences)
    return ends[int(_CHANGE * len(ends))]


def _wait_for(names: Iterable[str], until: float) -> Wait:
    until = nextafter(until, inf)  # other answers may come at the same moment
    return Wait("answers", list(names), until, until)
