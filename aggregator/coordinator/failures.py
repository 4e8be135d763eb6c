"""Continues a run without a client whose training has failed, or a site that refuses to train."""

from collections.abc import Iterator
from dataclasses import replace

from fluffle.aggregator.coordinator import initial_version, rounds, run_end
from fluffle.aggregator.coordinator.admission import FAILURE_CHECKS, first_reason
from fluffle.aggregator.coordinator.effects import (
    Effect,
    RecordDeparture,
    RecordDropouts,
    RecordFailure,
    Reject,
    SkipFailure,
)
from fluffle.aggregator.coordinator.roster import WITH_TURN
from fluffle.aggregator.coordinator.state import Run
from fluffle.schemas import Assignment, ClientFailed, ClientUpdate, RunStamp
from fluffle.schemas.study.proposals import Refusal
from fluffle.schemas.wire.field_types import is_site


def handle(run: Run, failure: ClientFailed, now: float) -> Iterator[Effect]:
    """Record or reject a client's report that its training has failed."""
    # Client 0 has the turn that makes version 0, even in a run without pooled clients.
    rules = replace(run.admission.rules, clients=max(1, run.admission.rules.clients))
    reason = first_reason(FAILURE_CHECKS, failure, rules)
    if reason is not None:
        yield Reject(failure.update_id, reason)
        return
    if is_site(failure.client):
        yield from handle_refusal(run, failure.client, failure.reason, failure.run, now)
    else:
        run.timers.await_trainings(now)
        if blame := run.worker_failures.failed_too_late(failure, now):
            yield from (SkipFailure(failure.update_id), blame)
            return
    run.liveness.hangs.forget(failure.client)
    is_retried = run.worker_failures.try_elsewhere(failure, failure.reason, now)
    if is_retried or run.worker_failures.is_inconclusive(failure, run.stamp):
        yield SkipFailure(failure.update_id)
    else:
        yield from _record(run, failure, now)


def handle_pass(run: Run, answer: ClientFailed, was_lost: bool, now: float) -> Iterator[Effect]:
    """Handle a worker's answer that it leaves a turn to the others."""
    is_own = answer.run == run.stamp  # an earlier leader's turn may have the same id
    if is_own and (failure := run.worker_failures.passed(answer, was_lost, now)):
        yield from _record(run, failure, now)
    else:
        yield SkipFailure(answer.update_id)
    if run.phase == "initialising" and run.turns.close(answer.update_id):
        yield from initial_version.request(run, now)


def handle_unusable(run: Run, update: ClientUpdate, why: str, now: float) -> Iterator[Effect]:
    """Handle an update that was rejected for its contents."""
    if not run.worker_failures.try_elsewhere(update, why, now):
        yield from _leave_out(run, update, why, now)


def _record(run: Run, failure: ClientFailed, now: float) -> Iterator[Effect]:
    yield RecordFailure(failure, _is_asked(run, failure))
    if is_site(failure.client) and failure.base_version == run.version:
        run.round.has_site_failed = True
    yield from _leave_out(run, failure, failure.reason, now)


def handle_refusal(
    run: Run, site: str, reason: str, told: RunStamp, now: float
) -> Iterator[Effect]:
    """Handle a site's reason for not training. A site that has withdrawn is forgotten.

    told: the leader to whom the site has said it. A site tells each leader anew, so what it has
    told an earlier one may no longer be true, and must not end the run.
    """
    refusal = Refusal.of(reason)
    if told == run.stamp and refusal is Refusal.OTHER:
        run.roster.move(site, "reconsider")
    elif told == run.stamp:
        run.liveness.declines(site, refusal, run.version, now)
    if refusal.is_decision:
        run.evaluations.site_means.forget(site, run.version)  # or the first means would wait for it
    if refusal is Refusal.STUDY_WITHDRAWN and site in run.admission.residents:
        run.buffer.forget(site)
        yield RecordDeparture(site)


def _leave_out(
    run: Run, answer: ClientFailed | ClientUpdate, why: str, now: float
) -> Iterator[Effect]:
    """Continue without the client whose answer cannot be used."""
    if is_site(answer.client):
        yield from _leave_out_site(run, answer, now)
    elif run.phase == "initialising":
        yield from initial_version.retry(run, answer, why, now)
    elif run.turns.fail(run.turns.take_failed_turn(answer.update_id)):
        run.failures.add(answer, why, run.turns.next)


def drop_timed_out(run: Run, now: float) -> Iterator[Effect]:
    """End the deadly turns as failures, and those that time out as dropouts."""
    for found in [*run.dispatcher.look(now)]:
        if not isinstance(found, ClientFailed):
            yield found
        elif run.phase == "initialising":
            yield from run_end.finish(run, "failed", f"version 0 was not made: {found.reason}", now)
        else:
            run.timers.await_trainings(now)
            yield from _record(run, found, now)
    run.liveness.find_hangs(now)
    dropped: list[Assignment] = run.turns.time_out(now, run.dispatcher.awaits)
    if not dropped:
        return
    yield RecordDropouts(dropped)
    rounds.note_dropouts(run, dropped)
    if run.phase == "initialising":
        yield from initial_version.request(run, now)


def _leave_out_site(run: Run, answer: ClientFailed | ClientUpdate, now: float) -> Iterator[Effect]:
    """Do not wait for this site. One site's failure never ends a run, because people can
    repair the site.
    """
    site = answer.client
    if run.phase == "running" and (why := run.admission.stalemate()):
        yield from run_end.finish(run, "failed", why, now)
    elif isinstance(answer, ClientFailed) and site not in run.admission.residents:
        run.roster.move(site, "give up")  # its service usually ends after such a failure
    elif answer.base_version == run.version:
        run.roster.move(site, "fail")
    elif run.roster[site].state in WITH_TURN:  # it now begins the newest version
        run.liveness.is_back(site, run.version, now)


def _is_asked(run: Run, failure: ClientFailed) -> bool:
    if not is_site(failure.client):
        return failure.update_id in run.turns.open
    newest = (failure.base_version, failure.turn - 1)
    return newest == (run.version, run.round.attempt)
