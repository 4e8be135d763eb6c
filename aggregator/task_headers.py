"""The headers with which a run names its task, so that other machines can refuse another one."""

import logging
from dataclasses import replace
from pathlib import Path

from fluffle.plugins.task_hash import file_name, is_in_file, plain_task_sha256, task_sha256
from fluffle.schemas import Experiment
from fluffle.schemas.study.proposals import privacy_promises
from fluffle.schemas.wire.task_headers import RunTask

_log = logging.getLogger(__name__)


def task_headers(run_id: str, experiment: Experiment, code: Path) -> dict[str, int | str]:
    """Returns the headers for the run's messages that have a plan. code: the folder of the
    experiment's files.
    """
    name = experiment.task.name
    if experiment.participation.own_tasks or not is_in_file(name):
        return {}
    sha256 = task_sha256(name, code)
    if not sha256:
        _log.warning(
            "%s is not in %s, so other machines can check only the name of the task's class. To "
            "make sure that all train the same code, copy the task's files into that folder.",
            file_name(name),
            code.resolve(),
        )
    plain = plain_task_sha256(name, code)
    run = RunTask(run_id, experiment.experiment.safe_name, sha256, plain_sha256=plain)
    if experiment.residents:
        promises = tuple(privacy_promises(experiment).items())
        run = replace(run, study_sha256=task_sha256(name, code, own_first=True), promises=promises)
    return run.headers()
