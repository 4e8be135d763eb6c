"""Handles the evaluations of an evaluator and of sites, and says whether they end the run."""

from collections.abc import Generator, Iterator

from fluffle.aggregator.coordinator.admission import (
    EVALUATION_CHECKS,
    UpdateAdmission,
    first_reason,
)
from fluffle.aggregator.coordinator.data_changes import OF_EVALUATOR
from fluffle.aggregator.coordinator.early_stopping import EarlyStopping
from fluffle.aggregator.coordinator.effects import (
    Effect,
    RecordEvaluation,
    RecordSiteResult,
    Reject,
    ResumeState,
)
from fluffle.aggregator.coordinator.run_state import RunState
from fluffle.aggregator.coordinator.site_metric_means import SiteMeans
from fluffle.aggregator.strategies.base import listener_of
from fluffle.aggregator.strategies.registry import find_user_strategy
from fluffle.schemas import Evaluation
from fluffle.schemas.metrics.site_metrics import EVALUATOR, evaluation_set_name, is_mean, site_of

#: A run's last status, such as "finished" or "failed", and the sentence that says why.
StopReason = tuple[str, str]


class EvaluationHandler:
    """Knows the newest evaluation, and those that the strategy has not received yet."""

    def __init__(self, run: RunState, admission: UpdateAdmission, checkpoint: ResumeState) -> None:
        self._run = run
        self._admission = admission
        experiment = run.experiment
        self.newest: Evaluation | None = None
        current = [one for one in checkpoint.evaluations if one[0] >= checkpoint.compared_from]
        self.stopping = EarlyStopping(experiment.experiment, current, checkpoint.yardstick)
        self._compared_from = checkpoint.compared_from
        self._evaluated = max((version for version, _ in checkpoint.evaluations), default=-1)
        self.site_means = SiteMeans(experiment.residents, checkpoint)
        self._strategy_listens = listener_of(run.strategy) is not None
        self._newest_for_strategy = checkpoint.heard
        self._for_strategy = list(checkpoint.unheard)

    def handle(self, evaluation: Evaluation) -> Generator[Effect, None, StopReason | None]:
        """Record or reject an evaluation. Returns a reason if the run should end."""
        run = self._run
        reason = first_reason(EVALUATION_CHECKS, evaluation, run.stamp, run.version)
        site = site_of(evaluation.worker)
        if reason is None and site is not None and site not in run.experiment.residents:
            reason = "not_allowed"
        if reason is not None:
            yield Reject(evaluation.message_id, reason)
            return None
        # A version that was evaluated already has its result from the earlier rows.
        first = max(evaluation.version, self._evaluated + 1)
        source = OF_EVALUATOR if site is None else f"rows:{evaluation.worker}"
        yield from self._admission.changes.note(source, evaluation.data_edition, first)
        if site is not None:
            yield RecordSiteResult(site, evaluation)
            self.site_means.add(site, evaluation)
        deciding = evaluation if site is None else self._next_mean()
        if deciding is None:
            return None
        yield self._record(deciding)
        return self._stop_reason(deciding)

    def take_for_strategy(self) -> list[tuple[int, dict[str, float]]]:
        """Returns the metrics that the strategy has not received yet, by version, and only once."""
        taken, self._for_strategy = self._for_strategy, []
        return taken

    def has_final_results(self) -> bool:
        """Returns whether the last version has its final evaluation, on test examples, and the
        metrics of all sites that share theirs.

        If the version has diverged, any evaluation is enough.
        """
        if not self.site_means.have_measured(self._run.version):
            return False
        if not self._run.experiment.evaluation.every_updates:
            return True
        last = self.newest
        if last is None or last.version != self._run.version or is_mean(last.worker):
            return False
        return last.has_test or last.diverged is not None

    def close(self) -> Iterator[Effect]:
        """Give the last version the mean of those sites that have measured it in time."""
        if self._has_evaluator():
            return
        # A mean of other sites would replace the best version with the last one.
        kept = self.stopping.yardstick if self.stopping.has_chosen(self.newest) else None
        if mean := self.site_means.last_mean(self._run.stamp, self._run.version, kept):
            yield self._record(mean)

    def _has_evaluator(self) -> bool:
        every_updates = self._run.experiment.evaluation.every_updates
        return bool(every_updates) and self.stopping.yardstick == EVALUATOR

    def _next_mean(self) -> Evaluation | None:
        """Returns the sites' new mean, if there is one and no evaluator measures the run."""
        run = self._run
        if self._has_evaluator():
            return None
        is_last = run.phase != "running"
        trained = self._admission.residents
        absent = run.turns.roster.among_any("unable", "declined", "finished", "left", "silent")
        return self.site_means.next_mean(run.stamp, run.version, trained, is_last, absent)

    def _record(self, evaluation: Evaluation) -> RecordEvaluation:
        version = evaluation.version
        self._evaluated = max(self._evaluated, version)
        yardstick = evaluation_set_name(evaluation.worker)
        known = self.newest if yardstick == self.stopping.yardstick else None
        if known is None or (known.version, known.has_test) <= (version, evaluation.has_test):
            self.newest = evaluation
        self.stopping.measure_with(yardstick)
        is_new = version > self._newest_for_strategy and bool(evaluation.metrics)
        is_for_strategy = self._strategy_listens and is_new
        if is_for_strategy:
            self._newest_for_strategy = version
            self._for_strategy.append((version, evaluation.metrics))
        return RecordEvaluation(evaluation, is_for_strategy)

    def _divergence_advice(self) -> str:
        if hasattr(self._run.experiment.aggregation, "server_learning_rate"):
            return " or aggregation.server_learning_rate."
        own = find_user_strategy(self._run.strategy)
        advice = own.divergence_advice() if own else None
        return f". {advice}" if advice else "."

    def _stop_reason(self, evaluation: Evaluation) -> StopReason | None:
        trouble = self.stopping.trouble(evaluation, self._divergence_advice())
        if (first := self._admission.changes.compared_from) != self._compared_from:
            self._compared_from = first
            self.stopping.begin_again()
        is_current = evaluation.version >= first
        reached = (
            self.stopping.reason(evaluation.version, evaluation.metrics) if is_current else None
        )
        if trouble is not None:
            return "failed", trouble
        return None if reached is None else ("finished", reached)
