"""Finds the names that a run's simulated clients have in the task's data."""

import logging
from pathlib import Path
from subprocess import TimeoutExpired

from fluffle.aggregator.ledger.client_rows import stored_rows
from fluffle.aggregator.ledger.view import read_run_meta
from fluffle.aggregator.run_context import RunContext
from fluffle.plugins.registry import default_code_folder
from fluffle.plugins.user_code import is_custom
from fluffle.runner.child_process import Answer, call_in_subprocess, check_free_memory
from fluffle.schemas import Experiment, Plan, UserError

_log = logging.getLogger(__name__)

#: Names are not worth a longer delay of the run's start, in seconds.
_PATIENCE_S = 60.0


def read_names(experiment: Experiment, code: Path) -> list[str]:
    """For a process that may load the task. Returns nothing if the data name no clients."""
    from fluffle.worker.tasks.per_client_metrics import client_names
    from fluffle.worker.tasks.registry import load_task, users_code

    task = load_task(Plan.of(experiment, "delta", code=code))
    with users_code(task):
        return client_names(task) if experiment.task.clients else []


def names_for_aggregator(run: RunContext) -> tuple[str, ...]:
    """An aggregator imports no task, so another process reads the names before the run's first
    start. If this machine cannot, for example because it lacks the data, log why and return none.
    """
    experiment = run.experiment
    task = experiment.task
    if not (task.clients and experiment.partition.kind == "natural" and is_custom(task.name)):
        return ()
    if "experiment" in read_run_meta(run.folder):
        return tuple(str(row["name"]) for row in stored_rows(run.folder).values() if "name" in row)
    try:
        check_free_memory()
        _log.info("reading the clients' names from the data")
        found, _ = call_in_subprocess(_answer, experiment, run.code, timeout_s=_PATIENCE_S)
        return tuple(found["names"])
    except TimeoutExpired:
        why = f"it takes more than {_PATIENCE_S:.0f} s"
    except (UserError, OSError) as error:
        why = str(error).rstrip(".") or "the process was killed"
    _log.info(f"Clients are shown by number, because their names cannot be read here: {why}.")
    return ()


def _answer(experiment: Experiment) -> Answer:
    return {"names": read_names(experiment, default_code_folder())}, {}
