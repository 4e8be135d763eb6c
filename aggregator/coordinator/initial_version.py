"""Gets the weights of version 0, and begins the run with them.

The coordinator issues a turn that asks a worker for version 0. If the run has only sites, there is
no such turn: the coordinator publishes a model without tensors, and the evaluator answers with the
weights. If no answer arrives in time, the coordinator publishes the empty model again as the next
attempt. Sites without a policy answer such further attempts, and the first one if there is no task.
"""

from collections.abc import Iterator
from math import inf

from fluffle.aggregator.coordinator import run_end
from fluffle.aggregator.coordinator.admission import INITIAL_CHECKS, first_reason
from fluffle.aggregator.coordinator.effects import (
    Assign,
    Effect,
    Hold,
    MakeVersion,
    Reject,
    UpdateRecord,
)
from fluffle.aggregator.coordinator.failed_trainings import MAX_TRIES, MIN_TRIES
from fluffle.aggregator.coordinator.publishing import publish, request_weights
from fluffle.aggregator.coordinator.rejection_groups import OF_THE_MODEL
from fluffle.aggregator.coordinator.state import Run
from fluffle.schemas import ClientFailed, ClientUpdate, Tensors
from fluffle.schemas.wire.rejection_reasons import REASONS

_OF_EVALUATOR = "the evaluator is asked"


def request(run: Run, now: float) -> Iterator[Effect]:
    """Ask a worker or the evaluator for the weights."""
    turn = run.turns.initialise(run.plan, now)
    if run.experiment.task.clients:
        yield Assign([turn], run.turns.timeout.seconds)
        return
    may_ask_sites = not _objection_to_sites(run)
    is_repeated = run.round.attempt > 0
    run.asks_sites = may_ask_sites and (is_repeated or run.experiment.task.is_absent)
    asks_later = may_ask_sites and not run.asks_sites
    run.timers.deadline = run.timers.evaluator_due_at() if asks_later else inf
    yield request_weights(run)


def ask_sites(run: Run) -> Iterator[Effect]:
    """End the time in which only an evaluator is asked."""
    run.timers.deadline = inf
    if not _objection_to_sites(run):
        run.asks_sites = True
        yield request_weights(run)


def _objection_to_sites(run: Run) -> str:
    """An evaluator keeps its right even if it comes late, is slow or fails."""
    is_for_evaluator = run.has_evaluator and not run.experiment.task.is_absent
    return run.rules.why_not_from_sites or (_OF_EVALUATOR if is_for_evaluator else "")


def handle(run: Run, update: ClientUpdate, now: float) -> Iterator[Effect]:
    """Make version 0 from an answer to the request, or reject the answer."""
    reason = first_reason(INITIAL_CHECKS, update, run.admission.rules)
    is_of_site = update.worker in run.experiment.residents
    why = _objection_to_sites(run) or ("" if run.asks_sites else _OF_EVALUATOR)
    if reason is None and is_of_site and why:
        yield Reject(update.update_id, "forged", f"no site may make version 0, because {why}")
        return
    if reason is not None:
        yield Reject(update.update_id, reason)
        if reason in OF_THE_MODEL and not is_of_site:  # one site never ends a run
            why = f"the weights of version 0 cannot be used ({reason}: {REASONS[reason]})"
            yield from retry(run, update, why, now)
        return
    yield Hold(update.update_id)
    run.turns.close(update.update_id)
    run.failures.end_row()
    run.has_evaluator |= not is_of_site
    weights = {name: array.copy() for name, array in update.tensors.items()}
    yield from make(run, weights, [UpdateRecord.of(update, 0)], now)


def retry(run: Run, answer: ClientFailed | ClientUpdate, why: str, now: float) -> Iterator[Effect]:
    """Ask again after an answer without usable weights, unless too many have failed."""
    turns = run.turns
    if not turns.fail(answer.update_id):
        return
    run.failures.add(answer, why, turns.next)
    experiment = run.experiment
    if not experiment.task.clients and answer.worker not in experiment.residents:
        run.has_evaluator = True
    # Idle workers get turns in rotation, so all have tried when one of them fails again.
    has_failed_before = answer.worker in run.failed_initialisers
    run.failed_initialisers.add(answer.worker)
    tries = MIN_TRIES if has_failed_before else MAX_TRIES
    if run.failures.in_a_row >= tries:
        yield from run_end.give_up(run, now)
    else:
        yield from request(run, now)


def make(run: Run, weights: Tensors, records: list[UpdateRecord], now: float) -> Iterator[Effect]:
    """Store and publish these weights as version 0."""
    run.buffer.start(weights)
    run.phase = "running"
    yield MakeVersion(0, run.buffer.state, "initial", records, run.turns.resume_from)
    yield publish(run)
    run.timers.restart_deadline(now)
