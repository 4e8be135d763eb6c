"""Decides whether the open buffer becomes the next version now, or what it waits for.

``decide`` is a pure function, and the only place with these rules. The first that applies holds:

1. A buffer with its quorum closes, once ``rounds`` awaits nobody, or at a deadline that the
   experiment sets.
2. If so many clients have declined or finished that the buffer can never close, the run ends.
3. Without its quorum, it waits for the clients that can still answer, but never beyond a deadline
   that the experiment sets.
4. The first round among sites waits for those that have not decided yet.
5. If all missing clients have failed or are absent, a buffer with enough updates closes at once.
6. At the deadline, ``aggregation.on_deadline`` decides.

The coordinator itself handles a strategy's ``due_at``, and the end of a secretly sampled cohort.

If you change a rule, extend the oracle in ``tests/aggregator/all_orders.py``.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from math import inf
from typing import Literal, NamedTuple, Self

from fluffle.aggregator.coordinator.roster import Client, Roster
from fluffle.aggregator.coordinator.turns import Outlook
from fluffle.schemas import Experiment
from fluffle.schemas.consistency.selection_and_trigger import UPDATES
from fluffle.schemas.tables.participation import separation_of

#: answers: clients may still answer. behind: large clients are far behind. second: the first
#: version has only one client. undecided: sites have not joined yet. time: only the deadline is
#: missing. too_few: the buffer has too few updates, and nobody is known to bring more. failed: the
#: same, and only failed clients could. ending: no version is possible, unless an update of a site
#: that trains no more is still on its way. workers: turns wait for a worker.
Reason = Literal[
    "answers", "behind", "second", "undecided", "time", "too_few", "failed", "ending", "workers"
]


class Close(NamedTuple):
    """Make the next version. ``closed_by``: as in the ledger."""

    closed_by: str


class End(NamedTuple):
    """End the run, because no further version is possible."""

    #: planned: clients have done their planned trainings. declined: too many sites have declined.
    #: deadline: ``on_deadline`` asks for it.
    reason: Literal["planned", "declined", "deadline"]


class Wait(NamedTuple):
    """Keep the buffer open."""

    reason: Reason
    clients: Collection[str]
    #: The time to decide again. If it has come already, the buffer has missed its deadline.
    until: float
    #: The wait ends at this time, unless a client makes progress. inf: it needs another update.
    limit: float


Decision = Close | Wait | End


@dataclass(frozen=True, slots=True)
class DecisionRules:
    """The keys that decide, which never change during an aggregator's life."""

    #: ``closed_by`` of a buffer that has its quorum.
    when_full: str
    on_deadline: str
    #: Whether the experiment sets a deadline that does not wait for clients at work.
    is_deadline_fixed: bool
    #: Whether a buffer without its quorum stays open even if nobody can answer.
    keeps_time: bool
    #: The updates that a buffer needs to close at its deadline or without absent clients, and
    #: without failed ones. inf: it never closes in this way.
    least: float
    least_without_failed: float
    #: No rule and no trigger closes a buffer with fewer updates.
    fewest: int = 0
    #: The number of all clients.
    clients: int = 0
    #: The size of a round that lacks nobody. 0 if the experiment has a quorum instead.
    whole_round: int = 0
    #: A round ends with so many updates. A masked sum has no room for more, and min-separation must
    #: leave clients for the next rounds.
    most: float = inf

    @classmethod
    def of(cls, experiment: Experiment, strategy_decides: bool) -> Self:
        """strategy_decides: whether only the strategy's ``due_at`` makes versions."""
        table = experiment.aggregation
        keeps_time = table.trigger == "deadline" or experiment.samples_secretly
        steps = table.on_deadline == "step" and not strategy_decides
        needs_failed = keeps_time or strategy_decides or table.on_deadline == "abort"
        has_no_minimum = strategy_decides or experiment.samples_secretly
        is_masked_round = experiment.has_rounds and experiment.secure_aggregation is not None
        most = experiment.largest_sum if is_masked_round else inf
        if experiment.has_rounds and (separation := separation_of(experiment.participation)) > 1:
            most = min(most, experiment.everybody // separation)
        return cls(
            when_full="quorum" if table.trigger == UPDATES else "trigger",
            on_deadline=table.on_deadline,
            is_deadline_fixed=not experiment.awaits_trainings,
            keeps_time=keeps_time,
            least=experiment.min_updates if steps else inf,
            least_without_failed=inf if needs_failed else experiment.min_updates_without_failed,
            fewest=0 if has_no_minimum else experiment.min_updates_without_failed,
            clients=experiment.everybody,
            whole_round=experiment.quorum if experiment.has_grace else 0,
            most=most,
        )


class Situation(NamedTuple):
    """All that a decision depends on, besides the rules and the time."""

    #: The buffer's number of updates, their clients, and whether it has its quorum.
    updates: int
    answered: Collection[str]
    is_full: bool
    #: The buffer's deadline. Clients that were asked have time until then for a first report.
    deadline: float
    roster: Roster
    pool: Outlook
    #: At most so many more updates can count in this buffer. inf: no limit can end the run.
    possible: float = inf
    #: Whether turns of this round wait for a worker, or will be sent again.
    awaits_workers: bool = False
    #: For whom a buffer with its quorum still waits.
    grace: Wait | None = None


def decide(rules: DecisionRules, situation: Situation, now: float) -> Decision:
    """Returns what becomes of the open buffer now."""
    if situation.is_full or situation.updates >= rules.most:
        return _with_quorum(rules, situation, now)
    return (
        _end_without_clients(rules, situation, now)
        or _wait_for_answers(rules, situation, now)
        or _abort(rules, situation, now)
        or _wait_for_decisions(situation, now)
        or _without_quorum(rules, situation, now)
    )


def _with_quorum(rules: DecisionRules, situation: Situation, now: float) -> Close | Wait:
    grace = situation.grace
    latest = situation.deadline if rules.is_deadline_fixed else inf
    if grace and now < latest and situation.updates < rules.most:
        return grace._replace(until=min(grace.until, latest), limit=min(grace.limit, latest))
    if situation.updates < rules.whole_round:
        return Close("deadline" if grace and now >= latest else "round")
    return Close(rules.when_full)


def _abort(rules: DecisionRules, situation: Situation, now: float) -> End | None:
    return End("deadline") if now >= situation.deadline and rules.on_deadline == "abort" else None


def _without_quorum(rules: DecisionRules, situation: Situation, now: float) -> Close | Wait:
    """Nobody is awaited any more."""
    failed = situation.roster.among_any("failed", "unable", "declined")
    absent = _absent(situation)
    is_pool_done = situation.pool in ("complete", "gone")
    only_failed = situation.pool == "hopeless" or bool(failed and is_pool_done and not absent)
    if only_failed and situation.updates >= rules.least_without_failed:
        return Close("failures")
    only_finished = is_pool_done and not absent and situation.roster.among("finished")
    if only_finished and situation.updates >= rules.least_without_failed:
        return Close("last trainings")
    missing = [*absent, *failed]
    if situation.updates < rules.least:
        return Wait("failed" if only_failed else "too_few", missing, situation.deadline, inf)
    if now >= situation.deadline:
        return Close("deadline")
    if not rules.keeps_time and (missing or situation.pool in ("away", "gone")):
        return Close("absences")
    return Wait("time", (), situation.deadline, situation.deadline)


def _end_without_clients(
    rules: DecisionRules, situation: Situation, now: float
) -> End | Wait | None:
    # Further updates might satisfy the trigger or the strategy. Without any, only the rules remain.
    needed = rules.fewest if situation.possible else min(rules.least, rules.least_without_failed)
    if situation.updates + situation.possible >= needed:
        return None
    roster = situation.roster
    out = roster.among_any("declined", "finished")
    until = max(one.until for one in out.values())
    willing = rules.clients - len(roster.among("declined"))
    is_planned = bool(roster.among("finished")) and willing >= rules.fewest
    if rules.on_deadline == "abort" and not is_planned:
        return None  # the deadline ends this run
    if now < until:
        return Wait("ending", list(out), until, until)
    return End("planned" if is_planned else "declined")


def _wait_for_answers(rules: DecisionRules, situation: Situation, now: float) -> Wait | None:
    roster = situation.roster
    deadline = situation.deadline
    if situation.pool == "hopeless" or (rules.is_deadline_fixed and now >= deadline):
        return None
    is_held = situation.awaits_workers and not rules.is_deadline_fixed
    if is_held and situation.pool == "answers" and not _is_anybody_at_work(roster, now):
        return Wait("workers", roster.among_any("working", "asked"), deadline, inf)
    if situation.pool == "answers" and now < deadline:
        # Nearly every update of a large simulation ends here, so this case looks at no client.
        return Wait("answers", roster.among_any("working", "asked"), deadline, deadline)
    awaited = _awaited(situation, now)
    if not awaited:
        return None
    until = max(deadline if one.state != "working" else -inf for one in awaited.values())
    until = max(until, *(one.until for one in awaited.values()))
    limit = max(until, *(one.limit for one in awaited.values()))
    latest = deadline if rules.is_deadline_fixed else inf
    return Wait("answers", list(awaited), min(until, latest), min(limit, latest))


def _is_anybody_at_work(roster: Roster, now: float) -> bool:
    return any(one.until > now for one in roster.among("working").values())


def _awaited(situation: Situation, now: float) -> Mapping[str, Client]:
    """Returns the clients that can still answer. An open turn that cannot help is not awaited."""
    roster = situation.roster
    before_deadline = now < situation.deadline
    return {
        name: one
        for name, one in roster.among_any("working", "asked", "new").items()
        if one.until > now or (before_deadline and one.state != "working")
        if one.turn is None or situation.pool == "answers"
    }


def _wait_for_decisions(situation: Situation, now: float) -> Wait | None:
    undecided = situation.roster.among("undecided")
    limit = max((one.until for one in undecided.values()), default=-inf)
    if limit <= now:
        return None
    return Wait("undecided", list(undecided), min(limit, situation.deadline), limit)


def _absent(situation: Situation) -> list[str]:
    """Returns the clients whose wait has ended without an update in the buffer or a failure."""
    clients = situation.roster.among_any(
        "new", "undecided", "asked", "working", "left", "silent", "hung", "quarantined"
    )
    return [name for name in clients if name not in situation.answered]
