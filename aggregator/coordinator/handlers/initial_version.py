"""Gets the weights of version 0, and begins the run with them.

The coordinator issues a turn that asks a worker for version 0. If the run has only sites, there is
no such turn: the coordinator publishes a model without tensors, and the evaluator answers with the
weights. If no answer arrives in time, the coordinator publishes the empty model again as the next
attempt. Sites without a policy answer such further attempts, and the first one if there is no task.
"""

from collections.abc import Iterator
from math import inf

from fluffle.aggregator.coordinator.admission import INITIAL_CHECKS, UpdateAdmission, first_reason
from fluffle.aggregator.coordinator.effects import (
    Assign,
    Effect,
    Hold,
    MakeVersion,
    Reject,
    UpdateRecord,
)
from fluffle.aggregator.coordinator.failed_trainings import MAX_TRIES, MIN_TRIES, FailedTrainings
from fluffle.aggregator.coordinator.handlers.publishing import ModelPublisher
from fluffle.aggregator.coordinator.handlers.run_end import RunEnd
from fluffle.aggregator.coordinator.rejection_groups import OF_THE_MODEL
from fluffle.aggregator.coordinator.run_state import RunState
from fluffle.schemas import ClientFailed, ClientUpdate, Experiment, Tensors
from fluffle.schemas.tables.aggregation import ROBUST
from fluffle.schemas.tables.update_steps import Noise
from fluffle.schemas.wire.rejection_reasons import REASONS

_OF_EVALUATOR = "the evaluator is asked"


def why_not_from_sites(experiment: Experiment, has_study: bool) -> str:
    """Returns why no site may make version 0 of this run, or ""."""
    if experiment.may_have_epsilon or any(isinstance(s, Noise) for s in experiment.update_steps):
        return "noise and masks would not cover what its weights show of its data"
    if (strategy := experiment.aggregation.strategy) in ROBUST:
        return f"{strategy} trusts no single site"
    if experiment.participation.trusted_users is not None:
        return "participation.trusted_users names those who may"
    if (has_study or experiment.task.columns) and not experiment.task.is_absent:
        return "a study trusts no single site"
    return ""


class InitialVersion:
    """Takes a run through the phase "initialising"."""

    def __init__(
        self,
        run: RunState,
        admission: UpdateAdmission,
        publisher: ModelPublisher,
        failures: FailedTrainings,
        end: RunEnd,
        why_not_from_sites: str,
    ) -> None:
        self._run = run
        self._admission = admission
        self._publisher = publisher
        self._failures = failures
        self._end = end
        self._failed_workers: set[str] = set()
        self._why_not_from_sites = why_not_from_sites
        self._asks_sites = False

    def request(self, now: float) -> Iterator[Effect]:
        """Ask a worker or the evaluator for the weights."""
        run = self._run
        turn = run.turns.initialise(run.plan, now)
        if run.experiment.task.clients:
            yield Assign([turn], run.turns.timeout.seconds)
            return
        may_ask_sites = not self._objection_to_sites()
        is_repeated = self._publisher.attempts.number > 0
        self._asks_sites = may_ask_sites and (is_repeated or run.experiment.task.is_absent)
        asks_later = may_ask_sites and not self._asks_sites
        run.timers.deadline = run.timers.evaluator_due_at() if asks_later else inf
        yield self._publisher.request_weights()

    def ask_sites(self) -> Iterator[Effect]:
        """End the time in which only an evaluator is asked."""
        self._run.timers.deadline = inf
        if not self._objection_to_sites():
            self._asks_sites = True
            yield self._publisher.request_weights()

    def _objection_to_sites(self) -> str:
        """An evaluator keeps its right even if it comes late, is slow or fails."""
        is_for_evaluator = self._run.has_evaluator and not self._run.experiment.task.is_absent
        return self._why_not_from_sites or (_OF_EVALUATOR if is_for_evaluator else "")

    def handle(self, update: ClientUpdate, now: float) -> Iterator[Effect]:
        """Make version 0 from an answer to the request, or reject the answer."""
        reason = first_reason(INITIAL_CHECKS, update, self._admission.rules)
        is_of_site = update.worker in self._run.experiment.residents
        why = self._objection_to_sites() or ("" if self._asks_sites else _OF_EVALUATOR)
        if reason is None and is_of_site and why:
            yield Reject(update.update_id, "forged", f"no site may make version 0, because {why}")
            return
        if reason is not None:
            yield Reject(update.update_id, reason)
            if reason in OF_THE_MODEL and not is_of_site:  # one site never ends a run
                why = f"the weights of version 0 cannot be used ({reason}: {REASONS[reason]})"
                yield from self.retry(update, why, now)
            return
        yield Hold(update.update_id)
        self._run.turns.close(update.update_id)
        self._failures.end_row()
        self._run.has_evaluator |= not is_of_site
        weights = {name: array.copy() for name, array in update.tensors.items()}
        yield from self.make(weights, [UpdateRecord.of(update, 0)], now)

    def retry(self, answer: ClientFailed | ClientUpdate, why: str, now: float) -> Iterator[Effect]:
        """Ask again after an answer without usable weights, unless too many have failed."""
        turns = self._run.turns
        if not turns.fail(answer.update_id):
            return
        self._failures.add(answer, why, turns.next)
        experiment = self._run.experiment
        if not experiment.task.clients and answer.worker not in experiment.residents:
            self._run.has_evaluator = True
        # Idle workers get turns in rotation, so all have tried when one of them fails again.
        has_failed_before = answer.worker in self._failed_workers
        self._failed_workers.add(answer.worker)
        tries = MIN_TRIES if has_failed_before else MAX_TRIES
        if self._failures.in_a_row >= tries:
            yield from self._end.give_up(now)
        else:
            yield from self.request(now)

    def make(self, weights: Tensors, records: list[UpdateRecord], now: float) -> Iterator[Effect]:
        """Store and publish these weights as version 0."""
        run = self._run
        run.buffer.start(weights)
        run.phase = "running"
        yield MakeVersion(0, run.buffer.state, "initial", records, run.turns.resume_from)
        yield self._publisher.publish()
        run.timers.restart_deadline(now)
