"""Continues a run without a client whose training has failed, or a site that refuses to train."""

from collections.abc import Iterator
from dataclasses import replace

from fluffle.aggregator.coordinator.admission import FAILURE_CHECKS, UpdateAdmission, first_reason
from fluffle.aggregator.coordinator.dispatcher import Dispatcher
from fluffle.aggregator.coordinator.effects import (
    Effect,
    RecordDeparture,
    RecordDropouts,
    RecordFailure,
    Reject,
    SkipFailure,
)
from fluffle.aggregator.coordinator.failed_trainings import FailedTrainings
from fluffle.aggregator.coordinator.handlers.initial_version import InitialVersion
from fluffle.aggregator.coordinator.handlers.publishing import ModelPublisher
from fluffle.aggregator.coordinator.handlers.run_end import RunEnd
from fluffle.aggregator.coordinator.liveness import LivenessTracker
from fluffle.aggregator.coordinator.roster import WITH_TURN
from fluffle.aggregator.coordinator.run_state import RunState
from fluffle.aggregator.coordinator.site_metric_means import SiteMeans
from fluffle.aggregator.coordinator.worker_failures import WorkerFailures
from fluffle.schemas import Assignment, ClientFailed, ClientUpdate, RunStamp
from fluffle.schemas.study.proposals import Refusal
from fluffle.schemas.wire.field_types import is_site


class FailureHandler:
    """Handles reported failures, unusable updates, dropouts and refusals."""

    def __init__(
        self,
        run: RunState,
        admission: UpdateAdmission,
        liveness: LivenessTracker,
        failures: FailedTrainings,
        site_means: SiteMeans,
        publisher: ModelPublisher,
        initial: InitialVersion,
        end: RunEnd,
        by_worker: WorkerFailures,
        dispatcher: Dispatcher,
    ) -> None:
        self._run = run
        self._admission = admission
        self._liveness = liveness
        self._failures = failures
        self._site_means = site_means
        self._publisher = publisher
        self._initial = initial
        self._end = end
        self._by_worker = by_worker
        self._dispatcher = dispatcher

    def handle(self, failure: ClientFailed, now: float) -> Iterator[Effect]:
        """Record or reject a client's report that its training has failed."""
        # Client 0 has the turn that makes version 0, even in a run without pooled clients.
        rules = replace(self._admission.rules, clients=max(1, self._admission.rules.clients))
        reason = first_reason(FAILURE_CHECKS, failure, rules)
        if reason is not None:
            yield Reject(failure.update_id, reason)
            return
        if is_site(failure.client):
            yield from self.handle_refusal(failure.client, failure.reason, failure.run, now)
        else:
            self._run.timers.await_trainings(now)
            if blame := self._by_worker.failed_too_late(failure, now):
                yield from (SkipFailure(failure.update_id), blame)
                return
        self._liveness.hangs.forget(failure.client)
        is_retried = self._by_worker.try_elsewhere(failure, failure.reason, now)
        if is_retried or self._by_worker.is_inconclusive(failure, self._run.stamp):
            yield SkipFailure(failure.update_id)
        else:
            yield from self._record(failure, now)

    def handle_pass(self, answer: ClientFailed, was_lost: bool, now: float) -> Iterator[Effect]:
        """Handle a worker's answer that it leaves a turn to the others."""
        is_own = answer.run == self._run.stamp  # an earlier leader's turn may have the same id
        if is_own and (failure := self._by_worker.passed(answer, was_lost, now)):
            yield from self._record(failure, now)
        else:
            yield SkipFailure(answer.update_id)
        if self._run.phase == "initialising" and self._run.turns.close(answer.update_id):
            yield from self._initial.request(now)

    def handle_unusable(self, update: ClientUpdate, why: str, now: float) -> Iterator[Effect]:
        """Handle an update that was rejected for its contents."""
        if not self._by_worker.try_elsewhere(update, why, now):
            yield from self._leave_out(update, why, now)

    def _record(self, failure: ClientFailed, now: float) -> Iterator[Effect]:
        yield RecordFailure(failure, self._is_asked(failure))
        if is_site(failure.client) and failure.base_version == self._run.version:
            self._publisher.attempts.has_site_failed = True
        yield from self._leave_out(failure, failure.reason, now)

    def handle_refusal(
        self, site: str, reason: str, told: RunStamp, now: float
    ) -> Iterator[Effect]:
        """Handle a site's reason for not training. A site that has withdrawn is forgotten.

        told: the leader to whom the site has said it. A site tells each leader anew, so what it has
        told an earlier one may no longer be true, and must not end the run.
        """
        run = self._run
        refusal = Refusal.of(reason)
        if told == run.stamp and refusal is Refusal.OTHER:
            run.turns.roster.move(site, "reconsider")
        elif told == run.stamp:
            self._liveness.declines(site, refusal, run.version, now)
        if refusal.is_decision:
            self._site_means.forget(site, run.version)  # or the first means would wait for it
        if refusal is Refusal.STUDY_WITHDRAWN and site in self._admission.residents:
            run.buffer.forget(site)
            yield RecordDeparture(site)

    def _leave_out(
        self, answer: ClientFailed | ClientUpdate, why: str, now: float
    ) -> Iterator[Effect]:
        """Continue without the client whose answer cannot be used."""
        if is_site(answer.client):
            yield from self._leave_out_site(answer, now)
        elif self._run.phase == "initialising":
            yield from self._initial.retry(answer, why, now)
        elif self._run.turns.fail(self._run.turns.take_failed_turn(answer.update_id)):
            self._failures.add(answer, why, self._run.turns.next)

    def drop_timed_out(self, now: float) -> Iterator[Effect]:
        """End the deadly turns as failures, and those that time out as dropouts."""
        for found in [*self._dispatcher.look(now)]:
            if not isinstance(found, ClientFailed):
                yield found
            elif self._run.phase == "initialising":
                yield from self._end.finish(
                    "failed", f"version 0 was not made: {found.reason}", now
                )
            else:
                self._run.timers.await_trainings(now)
                yield from self._record(found, now)
        self._liveness.find_hangs(now)
        dropped: list[Assignment] = self._run.turns.time_out(now, self._dispatcher.awaits)
        if not dropped:
            return
        yield RecordDropouts(dropped)
        if self._run.phase == "initialising":
            yield from self._initial.request(now)

    def _leave_out_site(self, answer: ClientFailed | ClientUpdate, now: float) -> Iterator[Effect]:
        """Do not wait for this site. One site's failure never ends a run, because people can
        repair the site.
        """
        run = self._run
        site = answer.client
        if run.phase == "running" and (why := self._admission.stalemate()):
            yield from self._end.finish("failed", why, now)
        elif isinstance(answer, ClientFailed) and site not in self._admission.residents:
            run.turns.roster.move(site, "give up")  # its service usually ends after such a failure
        elif answer.base_version == run.version:
            run.turns.roster.move(site, "fail")
        elif run.turns.roster[site].state in WITH_TURN:  # it now begins the newest version
            self._liveness.is_back(site, run.version, now)

    def _is_asked(self, failure: ClientFailed) -> bool:
        if not is_site(failure.client):
            return failure.update_id in self._run.turns.open
        newest = (failure.base_version, failure.turn - 1)
        return newest == (self._run.version, self._publisher.attempts.number)
