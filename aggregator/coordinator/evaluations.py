"""Handles the evaluations of an evaluator and of sites, and says whether they end the run."""

from collections.abc import Generator, Iterator

from fluffle.aggregator.coordinator.admission import EVALUATION_CHECKS, first_reason
from fluffle.aggregator.coordinator.data_changes import OF_EVALUATOR
from fluffle.aggregator.coordinator.effects import (
    Effect,
    RecordEvaluation,
    RecordSiteResult,
    Reject,
)
from fluffle.aggregator.coordinator.state import Run, StopReason
from fluffle.aggregator.strategies.registry import find_user_strategy
from fluffle.schemas import Evaluation
from fluffle.schemas.metrics.site_metrics import EVALUATOR, evaluation_set_name, is_mean, site_of


def handle(run: Run, evaluation: Evaluation) -> Generator[Effect, None, StopReason | None]:
    """Record or reject an evaluation. Returns a reason if the run should end."""
    reason = first_reason(EVALUATION_CHECKS, evaluation, run.stamp, run.version)
    site = site_of(evaluation.worker)
    if reason is None and site is not None and site not in run.experiment.residents:
        reason = "not_allowed"
    if reason is not None:
        yield Reject(evaluation.message_id, reason)
        return None
    # A version that was evaluated already has its result from the earlier rows.
    first = max(evaluation.version, run.evaluations.evaluated + 1)
    source = OF_EVALUATOR if site is None else f"rows:{evaluation.worker}"
    yield from run.admission.changes.note(source, evaluation.data_edition, first)
    if site is not None:
        yield RecordSiteResult(site, evaluation)
        run.evaluations.site_means.add(site, evaluation)
    deciding = evaluation if site is None else _next_mean(run)
    if deciding is None:
        return None
    yield _record(run, deciding)
    return _stop_reason(run, deciding)


def has_final_results(run: Run) -> bool:
    """Returns whether the last version has its final evaluation, on test examples, and the
    metrics of all sites that share theirs.

    If the version has diverged, any evaluation is enough.
    """
    if not run.evaluations.site_means.have_measured(run.version):
        return False
    if not run.experiment.evaluation.every_updates:
        return True
    last = run.evaluations.newest
    if last is None or last.version != run.version or is_mean(last.worker):
        return False
    return last.has_test or last.diverged is not None


def close(run: Run) -> Iterator[Effect]:
    """Give the last version the mean of those sites that have measured it in time."""
    known = run.evaluations
    if _has_evaluator(run):
        return
    # A mean of other sites would replace the best version with the last one.
    kept = known.stopping.yardstick if known.stopping.has_chosen(known.newest) else None
    if mean := known.site_means.last_mean(run.stamp, run.version, kept):
        yield _record(run, mean)


def _has_evaluator(run: Run) -> bool:
    every_updates = run.experiment.evaluation.every_updates
    return bool(every_updates) and run.evaluations.stopping.yardstick == EVALUATOR


def _next_mean(run: Run) -> Evaluation | None:
    """Returns the sites' new mean, if there is one and no evaluator measures the run."""
    if _has_evaluator(run):
        return None
    is_last = run.phase != "running"
    trained = run.admission.residents
    absent = run.roster.among_any("unable", "declined", "finished", "left", "silent")
    return run.evaluations.site_means.next_mean(run.stamp, run.version, trained, is_last, absent)


def _record(run: Run, evaluation: Evaluation) -> RecordEvaluation:
    known = run.evaluations
    version = evaluation.version
    known.evaluated = max(known.evaluated, version)
    yardstick = evaluation_set_name(evaluation.worker)
    before = known.newest if yardstick == known.stopping.yardstick else None
    if before is None or (before.version, before.has_test) <= (version, evaluation.has_test):
        known.newest = evaluation
    known.stopping.measure_with(yardstick)
    is_new = version > known.newest_for_strategy and bool(evaluation.metrics)
    is_for_strategy = run.rules.strategy_listens and is_new
    if is_for_strategy:
        known.newest_for_strategy = version
        known.for_strategy.append((version, evaluation.metrics))
    return RecordEvaluation(evaluation, is_for_strategy)


def _divergence_advice(run: Run) -> str:
    if hasattr(run.experiment.aggregation, "server_learning_rate"):
        return " or aggregation.server_learning_rate."
    own = find_user_strategy(run.strategy)
    advice = own.divergence_advice() if own else None
    return f". {advice}" if advice else "."


def _stop_reason(run: Run, evaluation: Evaluation) -> StopReason | None:
    known = run.evaluations
    trouble = known.stopping.trouble(evaluation, _divergence_advice(run))
    if (first := run.admission.changes.compared_from) != known.compared_from:
        known.compared_from = first
        known.stopping.begin_again()
    is_current = evaluation.version >= first
    reached = known.stopping.reason(evaluation.version, evaluation.metrics) if is_current else None
    if trouble is not None:
        return "failed", trouble
    return None if reached is None else ("finished", reached)
