"""Ends a run: publishes the last version, waits for its evaluation, and gives the status."""

from collections.abc import Iterator

from fluffle.aggregator.coordinator import evaluations
from fluffle.aggregator.coordinator.effects import Effect, Finish
from fluffle.aggregator.coordinator.publishing import publish_final
from fluffle.aggregator.coordinator.refusal_messages import why_fewer_versions, why_too_few_sites
from fluffle.aggregator.coordinator.state import Run, StopReason
from fluffle.schemas.metrics.site_metrics import is_mean


def finish(run: Run, status: str, detail: str, now: float) -> Iterator[Effect]:
    """End all turns. If the run has a model, wait for its final results."""
    run.ending = (status, detail)
    has_model = run.phase == "running"
    run.phase = "finishing"
    run.turns.stop()
    if has_model:
        yield publish_final(run)
    if has_model and not _has_results(run, now):
        run.timers.wait_for_evaluation(now)
    else:
        yield from _complete(run)


def finish_at_limit(run: Run, limit: str, now: float) -> Iterator[Effect]:
    """End the run at a limit of versions or time. Without an update, it has learned nothing."""
    # With secret sampling, the number of updates must not show in the status.
    if run.updates or run.experiment.samples_secretly:
        yield from finish(run, "finished", limit, now)
        return
    why = f"{limit}, but no update has counted"
    if run.buffer.size:
        why += f"; {run.buffer.size} updates waited for the first version"
    yield from finish(run, "aborted" if run.rules.is_shortened else "failed", why, now)


def finish_as_planned(run: Run, now: float) -> Iterator[Effect]:
    """End the run because its clients have done their planned trainings."""
    why = why_fewer_versions(run.experiment, run.roster, run.version)
    yield from finish_at_limit(run, why, now)


def lack_sites(run: Run, now: float) -> Iterator[Effect]:
    """End the run because too many sites have declined. A failed run can be continued."""
    why = why_too_few_sites(run.experiment, run.roster)
    why += ", and then start the same command again"
    if run.version:
        why += f". To finish with the model so far, set experiment.versions = {run.version}"
    yield from finish(run, "failed", why, now)


def give_up(run: Run, now: float) -> Iterator[Effect]:
    """End the run because too many trainings have failed."""
    # A few clients that always fail are the last ones with trainings left.
    has_most = 2 * len(run.roster.among("finished")) > run.experiment.everybody
    if has_most and run.updates:
        yield from finish_as_planned(run, now)
        return
    why = run.failures.explain(run.experiment, run.buffer.size)
    yield from finish(run, "failed", why, now)


def after_evaluation(run: Run, reason: StopReason | None, now: float) -> Iterator[Effect]:
    """End the run for an evaluation's reason, or end the wait for the final results."""
    if reason is not None:
        status, _ = reason
        # A run that is finishing can still fail. The first failure stays.
        if status == "failed" and run.ending[0] != "failed":
            run.ending = reason
        if run.phase == "running":
            yield from finish(run, *(run.ending if status == "failed" else reason), now)
    if run.phase == "finishing" and _has_results(run, now):
        yield from _complete(run)


def repeat_or_complete(run: Run, now: float) -> Iterator[Effect]:
    """Publish the last version again, unless the wait for its results is over."""
    if run.timers.waits_on(now) and not _has_results(run, now):
        yield publish_final(run)
    else:
        yield from _complete(run)


def _has_results(run: Run, now: float) -> bool:
    """If no evaluator has come, the sites' results are all that there will be."""
    has_means = is_mean(run.evaluations.stopping.yardstick)
    is_up_to_sites = (has_means or not run.experiment.task.clients) and not run.has_evaluator
    if is_up_to_sites and now >= run.timers.evaluator_due_at():
        return run.evaluations.site_means.have_measured(run.version)
    return evaluations.has_final_results(run)


def _complete(run: Run) -> Iterator[Effect]:
    yield from evaluations.close(run)
    run.phase = "done"
    yield Finish(*run.ending, run.buffer.abandon(), run.turns.unfinished)
