"""Plans the runs of ``task.final_model``, which train the chosen setting on all examples.

They follow from the results of the folds. So they are not in a sweep's stored plan, nor in its
tables.
"""

import json
from dataclasses import replace
from pathlib import Path

from fluffle.organiser.study_table.model_selection import choices_among
from fluffle.results.completion import completions
from fluffle.schemas import Experiment
from fluffle.schemas.settings import BY_RESULTS
from fluffle.schemas.tables.task_and_partition import NO_FOLD
from fluffle.sweeps.plan import SweepPlan
from fluffle.sweeps.planned_run import PlannedRun
from fluffle.sweeps.results import run_folders
from fluffle.sweeps.run_statuses import has_ended


def final_experiment(of_fold: Experiment, versions: int) -> Experiment:
    """Returns the experiment that trains as this fold does, but holds out and measures nothing."""
    document = of_fold.model_dump(mode="json")
    document["task"] |= {"fold": NO_FOLD, "validation": None}
    document["experiment"] |= dict.fromkeys((*BY_RESULTS, "max_minutes")) | {"versions": versions}
    document["evaluation"] = {"every_updates": 0}
    if private := of_fold.planned_dp_sgd:  # fewer versions must not change the approved noise
        document["dp_sgd"] = private.model_dump(mode="json")
    return Experiment.stored(json.dumps(document))


def final_runs(folder: Path, plan: SweepPlan) -> tuple[PlannedRun, ...]:
    """Returns one run for each set of validators, once all other runs of the sweep have ended.

    A setting that fails may never finish, so only the chosen one must be complete.
    Raises: UserError if no setting is the best one.
    """
    if not any(one.task.final_model for one in plan.experiments):
        return ()
    _, here, ahead = plan.stage(folder)
    if ahead or not all(has_ended(folder, cell) for cell in here):
        return ()
    cells = {folder / cell.folder: cell for cell in plan.cells}
    found = completions(cells)
    incomplete = [cell.compared for place, cell in cells.items() if not found[place].is_finished]
    if len(incomplete) == len(cells):
        return ()
    runs = []
    for choice in choices_among(run_folders([folder])):
        cell = cells[choice.versions[0].folder]
        if choice.experiment.task.final_model and cell.compared not in incomplete:
            experiment = final_experiment(cell.resolved.experiment, choice.final_versions)
            resolved = replace(cell.resolved, experiment=experiment)
            runs.append(replace(cell, folder=choice.final_folder.name, resolved=resolved))
    return tuple(runs)
