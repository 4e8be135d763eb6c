"""Says whether a round has its quorum, and for whom it then still waits.

1. A round has its quorum when two clients and half of the examples at work have answered, one
   update is fresh, and no turn waits for a worker.
2. It then has a *grace period*: it waits as long as the expected answers raise its examples per
   second. A late client goes on, and its update counts when it arrives.
3. It also waits while too many examples are too far behind (``straggler_wait``).

A quorum or a trigger that the experiment sets replaces the first two rules.

Nobody waits for the absent. ``liveness`` knows how long a site or a reported training is present.
Any other turn is awaited only for ``PATIENCE`` times as long as its client needed last time. A
queued turn gets at least ``PATIENCE`` times ``FIRST_REPORT_S``, because the turns before it can
train for ``FIRST_REPORT_S`` without a sign.

If you change a rule, extend the oracle in ``tests/aggregator/coordinator/test_rounds.py``.
"""

from collections.abc import Iterable, Mapping
from math import inf, nextafter
from statistics import median
from typing import NamedTuple

from fluffle.aggregator.coordinator import straggler_wait
from fluffle.aggregator.coordinator.state import Run
from fluffle.aggregator.coordinator.version_decision import Reason, Wait
from fluffle.schemas import Assignment, ClientUpdate
from fluffle.schemas.hang_timeout import FIRST_REPORT_S
from fluffle.schemas.wire.field_types import is_site

PATIENCE = 3.0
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
    if run.round.opened is None:
        run.round.opened = now
        for name in (*run.experiment.residents, *run.roster.among_any("asked", "working")):
            run.roster[name].asked_at = now


def note_time(run: Run, update: ClientUpdate, now: float) -> None:
    """Note how long an answer has taken, before its turn is closed."""
    name = update.client
    if run.rules.has_rounds or is_site(name):
        began = _began_at(run, name)
        run.roster.record(name).took_s = max(now - began if began > -inf else 0.0, update.train_s)


def note_dropouts(run: Run, turns: Iterable[Assignment]) -> None:
    """These clients may have gone. Until they answer again, only their reports hold up a round."""
    for turn in turns if run.rules.has_rounds else ():
        run.roster.record(turn.client).took_s = 0.0


def note_answer(run: Run, update: ClientUpdate, now: float) -> None:
    """Note an update that counts."""
    if run.rules.weighs_clients:
        run.roster.note_examples(update.client, update.examples)
    if run.rules.has_rounds:
        if _has_queue(run, now):
            run.round.queue_moved_at = now
        run.round.answered_at = now
        run.round.has_fresh |= update.base_version >= run.version


def quorum(run: Run, is_triggered: bool, now: float) -> Quorum:
    """Judges the open round. is_triggered: whether its buffer satisfies the trigger."""
    if run.rules.has_grace:
        least = min(2, run.experiment.in_flight)
        held = run.buffer.held
        is_new = run.experiment.task.clients and run.round.answered_at == -inf
        if (is_new and now < run.timers.deadline) or run.dispatcher.is_resuming(now):
            least = run.experiment.in_flight  # after a restart, the others get new turns first
        if len(held.clients) < least or held.updates < run.rules.min_updates:
            return Quorum(is_reached=False)
    elif not (run.round.judged or (is_triggered and run.rules.waits_for_slow)):
        return Quorum(is_triggered)  # a user's trigger need not fire again after a wait
    at_work = sum(len(run.roster.among(state)) for state in ("asked", "working", "new"))
    if run.round.judged is not None:
        before, has_quorum, stored = run.round.judged
        wait = Wait._make(stored)
        is_alike = abs(at_work - before) + 1 < _CHANGE * len(wait.clients)
        if is_alike and now < wait.until and not has_spares(run, now):
            return Quorum(has_quorum, wait)
    found = _judge(run, now)
    run.round.judged = None if found.wait is None else (at_work, found.is_reached, (*found.wait,))
    return found


def has_spares(run: Run, now: float) -> bool:
    """Returns whether clients train on although they have answered, so that no worker rests
    while the last updates and the next version travel. Such an update counts a round later.
    """
    experiment = run.experiment
    limit = experiment.max_staleness
    return (
        run.dispatcher.durations.has_slow_links
        and 0 < _SPARES_FROM * run.workers.slots(now) <= experiment.concurrency
        and (limit is None or limit > 1)
        and not experiment.may_have_epsilon  # a further training costs privacy
    )


def _judge(run: Run, now: float) -> Quorum:
    answered = run.buffer.held.clients
    usual_s = _usual_s(run)
    if not run.rules.has_grace:
        # A slow worker must not hold up a quorum that the experiment sets.
        is_pool = run.rules.has_rounds and len(run.workers) and not run.experiment.has_own_speeds
        return Quorum(True, None if is_pool else _wait_for_slow(run, usual_s, now))
    if has_spares(run, now) and len(answered) >= run.experiment.in_flight:
        return Quorum(is_reached=True)
    missing = _present(run, run.roster.among_any("new", "working", "asked"), usual_s, now)
    there = run.roster.examples(answered)
    others = run.roster.examples(name for name in missing if name not in answered)
    if missing and (there < others or not run.round.has_fresh or _has_queue(run, now)):
        return Quorum(False, _wait_for(missing, _next_change(missing.values())))
    grace = _grace(run, missing, there, usual_s, now)
    return Quorum(True, grace or _wait_for_slow(run, usual_s, now))


def _grace(
    run: Run, missing: Mapping[str, float], there: float, usual_s: float, now: float
) -> Wait | None:
    """Returns the wait that raises the examples per second. there: those that have answered."""
    opened = run.round.opened
    assert opened is not None
    elapsed_s = max(0.0, run.round.answered_at - opened)
    # After a queue, a turn is only the last because it has begun last. Without this rule, a third
    # of the updates of a fleet with more clients than machines come too late.
    least_s = 0.0 if run.round.queue_moved_at < opened else 2 * elapsed_s
    new = run.roster.among("new")
    expected = sorted((_due(run, n, usual_s) - opened, n) for n in missing if n not in new)
    expected = [(due_s, name) for due_s, name in expected if due_s >= elapsed_s]
    count, until, examples = 0, -inf, there
    for number, (due_s, name) in enumerate(expected, 1):
        examples += run.roster.examples([name])
        pays_s = max(least_s, elapsed_s * examples / there)
        if due_s <= pays_s:
            count, until = number, opened + pays_s
    return _wait_for((name for _, name in expected[:count]), until) if until >= now else None


def _wait_for_slow(run: Run, usual_s: float, now: float) -> Wait | None:
    until = _present(run, straggler_wait.far_behind(run), usual_s, now)
    if not (until and straggler_wait.are_too_many(run, until)):
        return None
    limit = max(max(time, run.roster[name].limit) for name, time in until.items())
    reason: Reason = "behind" if run.version or run.rules.has_rounds else "second"
    return Wait(reason, list(until), _next_change(until.values()), limit)


def _present(run: Run, names: Iterable[str], usual_s: float, now: float) -> dict[str, float]:
    """Returns those of these clients that can still answer, each with the end of its presence."""
    answered, has_queue = run.buffer.held.clients, _has_queue(run, now)
    found = {}
    for name in names:
        client = run.roster[name]
        until = client.until
        if client.state == "new":  # people start their sites one after the other
            until = run.timers.deadline if run.rules.has_grace else -inf
        elif client.state == "asked" and run.rules.has_rounds and not is_site(name):
            unheard_s = FIRST_REPORT_S if has_queue and run.dispatcher.is_queued(name) else 0.0
            patience_s = PATIENCE * max(unheard_s, _expected_s(run, name, usual_s))
            until = nextafter(_began_at(run, name) + patience_s, inf)
        if until > now and (name not in answered or is_site(name)):
            found[name] = until
    return found


def _due(run: Run, name: str, usual_s: float) -> float:
    """Returns when a client's answer is expected."""
    began, expected_s = _began_at(run, name), _expected_s(run, name, usual_s)
    spent_s = run.round.answered_at - began
    if spent_s <= expected_s or run.roster[name].began < run.version:
        return began + expected_s
    # An overdue client needs as long again as it is late, unless the others were as late.
    return run.round.answered_at + max(0.0, spent_s - max(expected_s, usual_s))


def _expected_s(run: Run, name: str, usual_s: float) -> float:
    """Returns how long a client is expected to need. usual_s: for one that is unknown."""
    # The client's last turn may have been on a much faster or slower machine.
    if (placed := run.dispatcher.due(name)) < inf:
        return placed - _began_at(run, name)
    took_s = run.roster[name].took_s
    return usual_s if took_s is None else took_s


def _usual_s(run: Run) -> float:
    """Returns the median time of the answers in this round and the last."""
    names = {*run.buffer.held.clients, *(record.client for record in run.buffer.closed)}
    times = [took_s for name in names if (took_s := run.roster[name].took_s) is not None]
    return median(times) if times else run.experiment.deadline_s / PATIENCE


def _began_at(run: Run, name: str) -> float:
    asked_at = run.roster[name].asked_at
    return asked_at if is_site(name) else max(asked_at, run.round.queue_moved_at)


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
