"""Checks that this machine's task is the task that a run names. No code is executed."""

import logging
from pathlib import Path

from fluffle.base.errors import printable
from fluffle.plugins.code_files import code_sha256
from fluffle.plugins.normalised_code import normalise_files
from fluffle.plugins.task_hash import is_in_file, task_files
from fluffle.plugins.user_code import locate_class
from fluffle.schemas import UserError
from fluffle.schemas.wire.task_headers import RunTask

_log = logging.getLogger(__name__)

#: How many digits of a hash people see and type.
SHORT = 12


class OtherTask(UserError):
    """This machine must not train a run's task. The text may be sent to the aggregator."""


def check_same_task(name: str, run: RunTask, local: str) -> None:
    """Raises: OtherTask if the run names other code, or another class.

    name: the task's name in the run. local: this machine's task, as ``PATH/FILE.py:Class``.
    """
    file, kind = locate_class(local, Path())
    files = task_files(name, file)
    if run.sha256 is None or not files:
        return  # loading the task reports a missing file
    sha256 = code_sha256(files)
    is_same = run.sha256 in ("", sha256) or run.plain_sha256 == code_sha256(normalise_files(files))
    if kind == name.rpartition(":")[2] and is_same:
        return
    wanted = f" (hash {run.sha256[:SHORT]})" if run.sha256 else ""
    raise OtherTask(
        f"the run's task is {printable(name, 80)}{wanted}, but this machine has {file.name}:{kind} "
        f"(hash {sha256[:SHORT]}). Copy the run's task files here. If the difference is intended, "
        "the organiser sets participation.own_tasks = true."
    )


def warn_if_named_otherwise(name: str, run: RunTask, local: str) -> None:
    """Log if a run that requires no certain task seems to mean another one than this machine's."""
    kind = local.rpartition(":")[2]
    if run.sha256 is None and is_in_file(name) and kind != name.rpartition(":")[2]:
        _log.warning(
            "run %s names the task %s, but this machine uses %s. The run names no hash, so check "
            "yourself that this is the right task.",
            run.run_id,
            printable(name, 80),
            local,
        )
