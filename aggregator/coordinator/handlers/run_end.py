"""Ends a run: publishes the last version, waits for its evaluation, and gives the status."""

from collections.abc import Iterator

from fluffle.aggregator.coordinator.effects import Effect, Finish
from fluffle.aggregator.coordinator.failed_trainings import FailedTrainings
from fluffle.aggregator.coordinator.handlers.evaluations import EvaluationHandler, StopReason
from fluffle.aggregator.coordinator.handlers.publishing import ModelPublisher
from fluffle.aggregator.coordinator.refusal_messages import why_fewer_versions, why_too_few_sites
from fluffle.aggregator.coordinator.run_state import RunState
from fluffle.schemas.metrics.site_metrics import is_mean


class RunEnd:
    """Takes a run through the phases "finishing" and "done". is_shortened: as in ``RunContext``."""

    def __init__(
        self,
        run: RunState,
        publisher: ModelPublisher,
        evaluations: EvaluationHandler,
        failures: FailedTrainings,
        is_shortened: bool,
    ) -> None:
        self._run = run
        self._publisher = publisher
        self._evaluations = evaluations
        self._failures = failures
        self._is_shortened = is_shortened
        self._reason: StopReason = ("", "")

    @property
    def has_failed(self) -> bool:
        """Whether the run ends with a failure."""
        return self._reason[0] == "failed"

    def finish(self, status: str, detail: str, now: float) -> Iterator[Effect]:
        """End all turns. If the run has a model, wait for its final results."""
        run = self._run
        self._reason = (status, detail)
        has_model = run.phase == "running"
        run.phase = "finishing"
        run.turns.stop()
        if has_model:
            yield self._publisher.publish_final()
        if has_model and not self._has_results(now):
            run.timers.wait_for_evaluation(now)
        else:
            yield from self._complete()

    def finish_at_limit(self, limit: str, now: float) -> Iterator[Effect]:
        """End the run at a limit of versions or time. Without an update, it has learned nothing."""
        run = self._run
        # With secret sampling, the number of updates must not show in the status.
        if run.updates or run.experiment.samples_secretly:
            yield from self.finish("finished", limit, now)
            return
        why = f"{limit}, but no update has counted"
        if run.buffer.size:
            why += f"; {run.buffer.size} updates waited for the first version"
        yield from self.finish("aborted" if self._is_shortened else "failed", why, now)

    def finish_as_planned(self, now: float) -> Iterator[Effect]:
        """End the run because its clients have done their planned trainings."""
        run = self._run
        why = why_fewer_versions(run.experiment, run.turns.roster, run.version)
        yield from self.finish_at_limit(why, now)

    def lack_sites(self, now: float) -> Iterator[Effect]:
        """End the run because too many sites have declined. A failed run can be continued."""
        run = self._run
        why = why_too_few_sites(run.experiment, run.turns.roster)
        why += ", and then start the same command again"
        if run.version:
            why += f". To finish with the model so far, set experiment.versions = {run.version}"
        yield from self.finish("failed", why, now)

    def give_up(self, now: float) -> Iterator[Effect]:
        """End the run because too many trainings have failed."""
        # A few clients that always fail are the last ones with trainings left.
        has_most = (
            2 * len(self._run.turns.roster.among("finished")) > self._run.experiment.everybody
        )
        if has_most and self._run.updates:
            yield from self.finish_as_planned(now)
            return
        why = self._failures.explain(self._run.experiment, self._run.buffer.size)
        yield from self.finish("failed", why, now)

    def after_evaluation(self, reason: StopReason | None, now: float) -> Iterator[Effect]:
        """End the run for an evaluation's reason, or end the wait for the final results."""
        if reason is not None:
            status, _ = reason
            # A run that is finishing can still fail. The first failure stays.
            if status == "failed" and self._reason[0] != "failed":
                self._reason = reason
            if self._run.phase == "running":
                yield from self.finish(*(self._reason if status == "failed" else reason), now)
        if self._run.phase == "finishing" and self._has_results(now):
            yield from self._complete()

    def repeat_or_complete(self, now: float) -> Iterator[Effect]:
        """Publish the last version again, unless the wait for its results is over."""
        if self._run.timers.waits_on(now) and not self._has_results(now):
            yield self._publisher.publish_final()
        else:
            yield from self._complete()

    def _has_results(self, now: float) -> bool:
        """If no evaluator has come, the sites' results are all that there will be."""
        run, evaluations = self._run, self._evaluations
        has_means = is_mean(evaluations.stopping.yardstick)
        is_up_to_sites = (has_means or not run.experiment.task.clients) and not run.has_evaluator
        if is_up_to_sites and now >= run.timers.evaluator_due_at():
            return evaluations.site_means.have_measured(run.version)
        return evaluations.has_final_results()

    def _complete(self) -> Iterator[Effect]:
        yield from self._evaluations.close()
        self._run.phase = "done"
        yield Finish(*self._reason, self._run.buffer.abandon(), self._run.turns.unfinished)
