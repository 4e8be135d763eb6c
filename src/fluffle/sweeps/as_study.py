"""Finds the study whose one approval covers a sweep."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from fluffle.config.python_arguments import resolve
from fluffle.organiser.studies.run_series import planned_trainings, study_of_series
from fluffle.schemas import Experiment
from fluffle.schemas.study.proposals import Study
from fluffle.sweeps.final_runs import final_experiment
from fluffle.sweeps.plan import make_plan
from fluffle.sweeps.random_search import Range, resolve_grid


def study_of_sweep(
    document: Mapping[str, Any],
    grid: Mapping[str, Any],
    random: int | None,
    seeds: int,
    code: Path,
    purpose: str,
) -> tuple[Study, list[Experiment]]:
    """Returns the study, and the experiment of each run.

    The arguments are those of ``fl.sweep``.
    """
    plan = make_plan(document, resolve_grid(document, grid, random, {}), seeds, {}, "real", code)

    def first_with(key: str, value: Any) -> Experiment:
        return resolve(document, plan.cells[0].settings | {key: value}, code).experiment

    # A larger search may draw values that this one has not.
    ranges = {}
    listed = []
    for key, values in grid.items() if random else ():
        if isinstance(values, Range):
            ranges[key] = first_with(key, values.low), first_with(key, values.high)
        else:
            listed += [first_with(key, value) for value in values]
    # The choice is not known yet, so the amounts must suffice for the longest setting.
    longest = {one.validators: one for one in sorted(plan.experiments, key=planned_trainings)}
    runs = plan.experiments + [
        final_experiment(one, one.experiment.versions)
        for one in longest.values()
        if one.task.final_model
    ]
    return study_of_series([*runs, *listed], ranges, code, purpose), runs
