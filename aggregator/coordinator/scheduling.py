"""After every event: asks ``decide`` about the buffer, carries out its answer, and issues turns."""

import math
from collections.abc import Iterator

from fluffle.aggregator.coordinator import rounds, run_end, updates, versions
from fluffle.aggregator.coordinator.effects import Assign, CallAt, Effect
from fluffle.aggregator.coordinator.partial_checkpoints import save_buffer, save_if_enough
from fluffle.aggregator.coordinator.publishing import ASK_AGAIN, miss_deadline
from fluffle.aggregator.coordinator.state import Run
from fluffle.aggregator.coordinator.turn_orders import ordered_retries, ordered_turns
from fluffle.aggregator.coordinator.turns import Outlook
from fluffle.aggregator.coordinator.version_decision import (
    Close,
    Decision,
    End,
    Situation,
    Wait,
    decide,
)
from fluffle.aggregator.triggers.base import Held
from fluffle.plugins.registry import call_plugin


def advance(run: Run, now: float) -> Iterator[Effect]:
    """Make versions and issue turns, until the run must wait."""
    run.wait = None
    if run.buffer.awaits_masks:
        return
    while run.wait is None and run.phase == "running":
        if run.rest.goes_on(now):
            run.timers.decide_at = run.rest.until
            if run.buffer.unrecorded:  # the answers say which version the sites use
                yield save_buffer(run)
            return
        rounds.start_first(run, now)
        # Decide before turns are issued, so that new turns can train for the next version.
        assumed: Outlook = "answers" if run.experiment.task.clients else "complete"
        state = rounds.quorum(run, _is_full(run, run.buffer.held), now)
        decision = _decide(run, assumed, state, now)
        if isinstance(decision, Wait) and decision.until > now:
            run.turns.resting = decision.reason in ("behind", "second") or _lacks_others(run)
            if not run.turns.resting and _needs_answered(run, now):
                run.turns.between_rounds.clear()
            yield from save_if_enough(run)
            yield from _issue_turns(run, now)
            if run.experiment.samples_secretly and run.turns.has_sample_ended(run.version):
                yield from _end_sampled_cohort(run, now)
                continue
            if (outlook := _outlook(run)) != assumed:
                decision = _decide(run, outlook, state, now)
        yield from _carry_out(run, decision, now)
        if state.wait is not None and isinstance(decision, Wait):
            run.timers.decide_at = min(run.timers.decide_at, state.wait.until)
        if isinstance(decision, Close) and run.rules.is_masked:
            return  # the helper's answer makes the version


def next_timer(run: Run) -> CallAt:
    """Returns the effect that sets the coordinator's next timer."""
    own = run.timers.next(run.phase == "running", run.turns.next_call())
    if run.phase in ("initialising", "running"):
        own = min(own, run.dispatcher.look_at)
    return CallAt(min(own, versions.due_at(run)))


def _decide(run: Run, pool: Outlook, state: rounds.Quorum, now: float) -> Decision:
    held = run.buffer.held
    situation = Situation(
        updates=held.updates,
        answered=held.clients,
        is_full=state.is_reached,
        deadline=run.timers.deadline,
        roster=run.roster,
        pool=pool,
        possible=_possible_updates(run),
        awaits_workers=run.dispatcher.holds_round(now),
        grace=state.wait,
    )
    return decide(run.rules.decision, situation, now)


def _possible_updates(run: Run) -> float:
    roster = run.roster
    lacks_clients = roster.among("declined") or roster.among("finished")
    if not lacks_clients or versions.due_at(run) < math.inf:
        return math.inf
    return updates.possible_updates(run)


def _is_full(run: Run, held: Held) -> bool:
    if not run.rules.uses_trigger or held.updates < run.rules.min_updates:
        return False
    return call_plugin("trigger", run.trigger, lambda: bool(run.trigger.due(held)))


def _needs_answered(run: Run, now: float) -> bool:
    """Returns whether clients that wait for the next round should train on."""
    if not run.turns.between_rounds or rounds.has_spares(run, now):
        return True
    present = run.roster.among_any("asked", "working")
    sites = [present[site] for site in run.experiment.residents if site in present]
    at_work = len(run.turns.open) + sum(site.until > now for site in sites)
    if not run.rules.has_grace and not at_work:
        return True
    quorum = run.experiment.aggregation.quorum or run.rules.min_updates
    return run.buffer.size + at_work < quorum


def _lacks_others(run: Run) -> bool:
    """Returns whether the version has long waited for clients that are not in the buffer. A
    selection that prefers the same clients could otherwise keep these from every worker.
    """
    return (
        run.round.missed_deadlines >= ASK_AGAIN
        and run.experiment.aggregation.trigger == "clients"
        and run.buffer.size >= run.rules.min_updates
    )


def _outlook(run: Run) -> Outlook:
    is_hopeless = run.failures.all_seem_to_fail(run.turns.open_numbers())
    if is_hopeless and not run.experiment.samples_secretly:
        return "hopeless"
    return run.turns.outlook(run.timers.deadline)


def _carry_out(run: Run, decision: Decision, now: float) -> Iterator[Effect]:
    """Carry out a decision. Sets ``wait`` if nothing more can be done now."""
    if isinstance(decision, Close):
        if decision.closed_by == "failures":
            run.failures.end_row()
        yield from versions.close_buffer(run, decision.closed_by, now)
    elif isinstance(decision, End):
        yield from _finish(run, decision, now)
    elif decision.until <= now:
        yield from _ask_again(run, now)
    elif _needs_failed(run, decision) and run.failures.tried_enough:
        yield from run_end.give_up(run, now)
    elif _needs_failed(run, decision) and run.turns.failed():
        run.turns.admit_again(run.turns.failed())
    elif _all_wait_forever(run):
        orders = hasattr(run.strategy, "for_client")
        cause = "the strategy's for_client" if orders else "participation.once_per_version"
        why = f"{cause} lets every client wait, and no version is due"
        yield from run_end.finish(run, "failed", why, now)
    else:
        run.wait = decision
        run.timers.decide_at = decision.until
        run.has_waited |= decision.reason == "behind"


def _finish(run: Run, end: End, now: float) -> Iterator[Effect]:
    if end.reason == "deadline":
        arrived = f"only {run.buffer.size} of {run.experiment.quorum} updates had arrived"
        return run_end.finish(run, "aborted", f"{arrived} at the deadline", now)
    is_planned = end.reason == "planned"
    return run_end.finish_as_planned(run, now) if is_planned else run_end.lack_sites(run, now)


def _needs_failed(run: Run, wait: Wait) -> bool:
    return wait.reason == "failed" and versions.due_at(run) == math.inf


def _all_wait_forever(run: Run) -> bool:
    if not run.turns.all_are_paused():
        return False
    return versions.due_at(run) == math.inf and run.buffer.size < run.rules.decision.least


def _ask_again(run: Run, now: float) -> Iterator[Effect]:
    """Begin another deadline, because the last one has passed without a version."""
    run.timers.restart_deadline(now)
    if not run.turns.open:  # the clients for which the version waits may never come
        run.turns.admit_again(run.turns.failed())
    yield from miss_deadline(run)


def _issue_turns(run: Run, now: float) -> Iterator[Effect]:
    for_client = getattr(run.strategy, "for_client", None)
    for route, retries in run.dispatcher.take(run.version, now).items():
        turns = ordered_retries(run.experiment, for_client, run.buffer.state, run.turns, retries)
        yield Assign(turns, run.dispatcher.expires_s, *route)
    if for_client or run.experiment.participation.lora_ranks:
        state = run.buffer.state
        assignments = ordered_turns(run.experiment, for_client, state, run.turns, run.version, now)
    else:
        assignments = run.turns.issue(run.version, now)
    if assignments := run.dispatcher.admit(assignments, now):
        yield Assign(assignments, run.dispatcher.expires_s)


def _end_sampled_cohort(run: Run, now: float) -> Iterator[Effect]:
    """Make a version even without updates, unless it seems that no client can train."""
    clients = run.experiment.task.clients
    if not run.buffer.size and run.failures.tried_enough_clients(clients):
        yield from run_end.give_up(run, now)
    else:
        yield from versions.make(run, "quorum", now)
